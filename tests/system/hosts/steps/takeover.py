"""The proxy takes over the port of a site that an earlier release has installed."""

from __future__ import annotations

from tests.system.hosts.deployment import Site


def assert_proxies_serve_the_site(site: Site) -> None:
    for host in site.hosts:
        assert site.request(host, "/raft/proxy").text == f"mysite {host.name}"
        assert site.get(host, "/visitor/")["scheme"] == "https"
        assert host.run("systemctl is-active caddy", check=False) == "inactive"
    assert site.lab.authority.orders() == 0


def test_site_is_taken_over_with_its_earlier_settings(site: Site) -> None:
    checkout = site.checkout
    checkout.run("git restore --source=earlier mysite")
    checkout.append("requirements.txt", "whitenoise")
    checkout.append("mysite/production.py", 'RAFTDJANGO["DEPLOY"]["READMIT_S"] = 5')
    site.commit_new_version()

    site.deploy()

    assert_proxies_serve_the_site(site)
    site.assert_tasks_run()
    checkout.run("git restore --source=HEAD~ mysite requirements.txt")
    checkout.commit("Use configure_production(), and name the balancer")
