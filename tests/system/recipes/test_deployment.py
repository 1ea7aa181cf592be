"""A project is deployed by the checklist of docs/guides/manual-deployment.md, and restored as docs/guides/backups.md says."""

from __future__ import annotations

import re
import shlex
import shutil
from configparser import RawConfigParser
from functools import partial

import pytest

from tests.raftdjango.ops.databases import rows
from tests.support.waiting import wait_until
from tests.system.recipes.machines import HOME, OUTSIDE, PATH, Machine, Network, Sandbox, Service
from tests.system.recipes.page import Page
from tests.system.recipes.project import await_archived, write_project

pytestmark = pytest.mark.cluster

SITE = f"http://{OUTSIDE}/"
ANYWHERE = [HOME, f"{HOME}/data", "/archive", "/backup", "/tmp"]


def start_unit(machine: Machine, service: str) -> Service:
    """Start a unit's command with its environment and its view of the files, as systemd would."""
    unit = RawConfigParser()
    unit.read_string(machine.path(f"/etc/systemd/system/mysite-{service}.service").read_text())
    keys = unit["Service"]
    assert keys["User"] == "mysite"
    lines = shlex.split(machine.path(keys["EnvironmentFile"]).read_text(), comments=True)
    variables = dict(line.split("=", 1) for line in lines)
    writable = ANYWHERE
    if "RuntimeDirectory" in keys:
        variables.update([keys["Environment"].split("=", 1)])
        writable = [*ANYWHERE, f"/run/{keys['RuntimeDirectory']}"]
    if keys["ProtectSystem"] == "strict":
        writable = [each.removeprefix("-") for each in shlex.split(keys["ReadWritePaths"])]
        writable += ["/tmp"] * ("PrivateTmp" in keys)
    sandbox = Sandbox(variables, writable, directory=keys["WorkingDirectory"])
    return machine.start(shlex.split(keys["ExecStart"]), sandbox)


def shell(page: Page, machine: Machine, *lines: str) -> str:
    """Run commands in the shell that the manual sets up."""
    script = "\n".join([page.command("cd /srv/mysite; "), *lines])
    return machine.run(script, Sandbox(writable=ANYWHERE))


def install_units(page: Page, network: Network) -> None:
    """Run `raftctl systemd` on one machine, and on each what it prints, except `systemctl`."""
    (network.project / ".venv/bin").mkdir(parents=True)
    (network.project / ".venv/bin/activate").write_text(f"PATH={PATH}\n")
    printed = network.machines[0].run(page.take("raftctl systemd"), Sandbox(writable=ANYWHERE))
    script = "\n".join(re.findall(r"^    (?!systemctl)(.*)$", printed, re.MULTILINE))
    for number, machine in enumerate(network.machines, 1):
        machine.path("/etc/systemd/system").mkdir(parents=True)
        machine.run(script.replace("n1", f"n{number}"), Sandbox(writable=[*ANYWHERE, "/etc"]))
        assert machine.path("/etc/mysite.env").stat().st_mode & 0o777 == 0o600


def start_load_balancer(network: Network, block: str) -> Service:
    network.outside.path("/etc/haproxy.cfg").write_text(block)
    # In a real machine HAProxy starts as root, which may bind port 80.
    allow = "echo 80 > /proc/sys/net/ipv4/ip_unprivileged_port_start"
    Service([*network.outside.enter, "sh", "-c", allow], network.directory / "sysctl.log").finish()
    haproxy = network.outside.start(["haproxy", "-db", "-f", "/etc/haproxy.cfg"], Sandbox())
    haproxy.wait_for(lambda: network.request(SITE)[0], "the load balancer")
    return haproxy


def await_site(network: Network, nodes: set[str], orders: list[str]) -> None:
    """Wait until six requests in a row show these orders, and just these nodes have served them."""

    def is_so() -> bool:
        served = set()
        for _ in range(6):
            status, body = network.request(SITE)
            if status != 200 or body["orders"] != orders:
                return False
            served.add(body["node"])
        return served == nodes

    wait_until(is_so, f"{nodes} to serve {orders}")


def await_raftnodes(network: Network, raftnodes: list[Service], scheme: str = "http") -> None:
    for machine, raftnode in zip(network.machines, raftnodes, strict=True):
        url = f"{scheme}://{machine.address}:7001/raft/v1/health/ready"
        raftnode.wait_for(lambda url=url: network.request(url)[0] == 200, "a ready raftnode")


def health(network: Network, machine: Machine) -> tuple[int, object]:
    return network.request(f"http://{machine.address}:8000/raft/health")


@pytest.mark.needs("haproxy")
def test_deployment_checklist_works_as_written(network: Network) -> None:
    page, (first, second, _) = Page("guides/manual-deployment.md"), network.machines
    write_project(network.project, page.take("configure_production"))
    install_units(page, network)
    raftnodes = [start_unit(machine, "raftnode") for machine in network.machines]
    start_load_balancer(network, page.take("listen mysite"))
    await_raftnodes(network, raftnodes)
    check, status = page.take("check --deploy").splitlines()
    assert re.findall(r"\(raftdjango\.(\w+)\)", shell(page, first, check)) == ["W041"]
    shell(page, first, f"until {status}; do :; done")
    shell(page, first, page.take("py migrate"))
    shell(page, first, page.command("python manage.py collectstatic"))
    webs = [start_unit(machine, "web") for machine in network.machines]
    await_site(network, {"n1", "n2", "n3"}, [])
    assert network.request(f"{SITE}static/raftdjango/cluster.css")[0] == 200

    upgrades = Page("guides/upgrades.md")
    second.run(upgrades.command("touch /run/"), Sandbox(writable=["/run/mysite-web"]))
    await_site(network, {"n1", "n3"}, [])
    assert health(network, second) == (503, {"status": "draining"})
    second.run(upgrades.command("rm /run/"), Sandbox(writable=["/run/mysite-web"]))

    assert network.request(SITE, name="kept")[0] == 200
    await_site(network, {"n1", "n2", "n3"}, ["kept"])
    await_archived("kept", second, partial(shell, page, second))
    assert start_unit(second, "backup").finish()
    assert "No backup was made" in shell(page, first, page.take("autobackup"))
    shell(page, second, page.take("rehearsal"))
    (backup,) = second.path("/backup").glob("default-*.sqlite3")
    for file in (backup, second.path("/backup/rehearsal.sqlite3")):
        assert rows(file, "SELECT name FROM shop_order") == [("kept",)]
    assert not page.untaken, "the page has a block that this test does not run"

    backups = Page("guides/backups.md")
    assert network.request(SITE, name="after the daily backup")[0] == 200
    restore_daily = backups.command("python manage.py raftctl restore /backup --all")
    shell(page, second, f"{restore_daily} --yes --timeout 60")
    await_site(network, {"n1", "n2", "n3"}, ["kept"])
    shell(page, second, backups.command("python manage.py raftctl backup /"))
    assert network.request(SITE, name="undone")[0] == 200
    restore, _, bring_back = backups.commands("python manage.py raftctl restore /backup/")
    shell(page, second, f"{restore} --yes --timeout 60")
    await_site(network, {"n1", "n2", "n3"}, ["kept"])

    with (network.project / "mysite/settings.py").open("a") as settings:
        settings.write(backups.take('DATABASES["backup"]'))
    delete = "python manage.py shell -c 'assert Order.objects.all().delete()[0] == 1'"
    shell(page, second, delete, f"{bring_back} --yes --timeout 60")
    loading = [backups.command(f"python manage.py {name} ") for name in ("dumpdata", "loaddata")]
    assert "Installed 1 object" in shell(page, second, delete, *loading)

    # The load balancer leaves out a machine without a raftnode, and keeps the last one.
    assert "Traceback" not in raftnodes[2].stop()
    await_site(network, {"n1", "n2"}, ["kept"])
    shell(page, first, f"while {status}; do :; done")
    assert "Traceback" not in webs[1].stop() + raftnodes[1].stop()
    webs[0].wait_for(
        lambda: health(network, first) == (200, {"status": "read_only"}), "the loss of the leader"
    )
    await_site(network, {"n1"}, ["kept"])


@pytest.mark.slow
@pytest.mark.needs("haproxy", "redis-server")
def test_deployment_works_with_tls_and_celery(network: Network) -> None:
    page, first = Page("guides/manual-deployment.md"), network.machines[0]
    settings = page.take("configure_production") + Page("guides/security.md").take("CA_FILE")
    write_project(network.project, settings, celery=True)
    install_units(page, network)
    shell(page, first, "python manage.py raftcerts tls")
    for machine in network.machines:
        shutil.copytree(network.project / "tls", machine.path("/etc/mysite/tls"))
    start_load_balancer(network, page.take("listen mysite"))
    network.outside.start(["redis-server", "--save", "", "--protected-mode", "no"], Sandbox())

    raftnodes = [start_unit(machine, "raftnode") for machine in network.machines]
    await_raftnodes(network, raftnodes, "https")
    shell(page, first, "python manage.py migrate")
    workers = [start_unit(first, service) for service in ("web", "celery", "beat")]
    # The load balancer leaves out the machines without a web server.
    await_site(network, {"n1"}, ["by a periodic task"])
    # The web server verifies the other raftnodes' certificates, and defers to those machines.
    assert "Traceback" not in raftnodes[0].stop()
    wait_until(lambda: health(network, first) == (503, {"status": "not_ready"}), "n1 to defer")
    raftnodes[0] = start_unit(first, "raftnode")
    await_raftnodes(network, raftnodes, "https")
    for service in (*reversed(workers), *raftnodes):
        assert "Traceback" not in service.stop()
