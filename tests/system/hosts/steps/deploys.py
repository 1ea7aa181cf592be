"""Everyday deploys and a reboot, with or without a load balancer."""

from __future__ import annotations

from tests.system.hosts.checkout import Checkout
from tests.system.hosts.deployment import (
    CUTOVER_PLAN,
    Site,
    current_release,
    invocations,
    nothing_restarts,
    proxies_are_undisturbed,
    secrets,
)
from tests.system.hosts.waiting import wait_while


def test_repeated_deploy_restarts_nothing(site: Site) -> None:
    with proxies_are_undisturbed(site), nothing_restarts(site):
        site.deploy()


def test_status_finds_no_problem_with_the_generated_units(site: Site) -> None:
    def unhealthy_output() -> str:
        result = site.checkout.raftdjango("status")
        assert all(host.name in result.output for host in site.hosts), result.output
        return result.output if result.status else ""

    # The status includes recorded results, which lag behind the previous steps.
    wait_while(unhealthy_output, "a healthy site")


def test_migration_and_stylesheet_are_deployed_from_a_second_laptop(site: Site) -> None:
    secrets_before = secrets(site.hosts[0])
    site.assert_no_write_is_lost()
    path = f"/notes/{site.clients.acknowledged[0]}/"
    old_stylesheet = site.get(site.hosts[0], path)["stylesheet"]
    checkout = Checkout(site.lab.second_laptop, site.lab.logs)
    checkout.commands = site.checkout.commands  # Report the figures of this deploy too.
    checkout.laptop.run(f"git clone {site.checkout.directory} mysite")
    # The column has no default in the database, so the inserts of the old code would fail.
    checkout.append("notes/models.py", '    color = models.TextField(default="yellow")')
    checkout.run("python manage.py makemigrations notes")
    checkout.replace("notes/static/notes/site.css", "navy", "teal")
    site.commit_new_version(checkout)
    site.checkout.run(f"git pull --ff-only {checkout.directory} main")

    with proxies_are_undisturbed(site):
        assert CUTOVER_PLAN in site.deploy(checkout=checkout)

    for host in site.hosts:
        note = site.get(host, path)
        assert note["color"] == "yellow"
        assert "teal" in site.request(host, note["stylesheet"]).text
        assert "navy" in site.request(host, old_stylesheet).text
        assert secrets(host) == secrets_before
    site.assert_tasks_run()


def test_broken_page_is_rejected_before_any_machine_switches(site: Site) -> None:
    site.checkout.append("mysite/urls.py", 'urlpatterns.insert(0, path("", lambda request: 1 / 0))')
    site.checkout.commit("Break the home page")

    with proxies_are_undisturbed(site), nothing_restarts(site):
        result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert "failed to serve / (HTTP 500)" in result.output
    site.checkout.run("git revert --no-edit HEAD")


def test_broken_code_is_rolled_back_on_the_first_machine(site: Site) -> None:
    releases = [current_release(host) for host in site.hosts]
    invocations_before = {host: invocations(host) for host in site.hosts}
    # Only systemd sets this variable, so both `check` and the trial pass.
    broken = 'import os\nif "INVOCATION_ID" in os.environ: import missing_module\n'
    site.checkout.replace(site.application_file, "import os\n", broken)
    site.checkout.commit("Break the web server")

    with proxies_are_undisturbed(site):
        result = site.checkout.deploy()

    assert result.status == 1, result.output
    restarted = [host for host in site.hosts if invocations(host) != invocations_before[host]]
    assert len(restarted) == 1, result.output
    assert restarted[0].name in result.output
    assert [current_release(host) for host in site.hosts] == releases
    for host in site.hosts:
        assert site.get(host, "/about/")["version"] == site.version
        assert site.get(host, "/raft/health") == {"status": "ok"}
    site.wait_until_healthy()
    site.checkout.run("git revert --no-edit HEAD")


def test_reboot_of_the_leader(site: Site) -> None:
    orders = site.lab.authority.orders()
    leader = site.leader()

    site.reboot(leader)

    assert leader.run("systemctl is-active caddy", check=False) == "inactive"
    assert site.lab.authority.orders() == orders
