"""Rolling deploys that lose the laptop, or a service that they have started."""

from __future__ import annotations

from tests.system.hosts.shop import ShopSite
from tests.system.hosts.waiting import wait_until


def test_paused_workers_resume_and_a_late_crash_fails_the_next_deploy(site: ShopSite) -> None:
    first, second, last = site.hosts
    site.commit_new_version()

    def worker_state() -> str:
        return last.run("systemctl is-active mysite-celery", check=False)

    with site.checkout.start_deploy() as deploy:
        deploy.wait_for(f"{first.name}: Running release")
        wait_until(lambda: worker_state() == "inactive", "the paused worker to exit")
        deploy.close()

    wait_until(lambda: worker_state() == "active", "the paused worker to resume")
    site.clients.assert_no_failures()
    site.commit_new_version()

    with site.checkout.start_deploy() as deploy:
        deploy.wait_for(f"{second.name}: Running release")
        with site.clients.tolerating_failures():
            first.run("systemctl kill --signal=KILL mysite-web")
            result = deploy.wait()

    assert result.status == 1, result.output
    assert "mysite-web.service exited" in result.output
    site.deploy()
