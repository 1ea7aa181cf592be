"""Deploy and restore a project by following manual-deployment.md and restore.md."""

from __future__ import annotations

import json
import re
import shlex
from configparser import RawConfigParser, SectionProxy
from functools import partial

import pytest

from raftdjango.formats.wire.authority import node_key_pair
from raftdjango.hosting.proxy.routing import HEALTH_TIMEOUT
from tests.raftdjango.ops.databases import rows
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.recipes.machines import HOME, OUTSIDE, PATH, Machine, Network, Sandbox, Service
from tests.system.recipes.page import Page, example
from tests.system.recipes.project import STEADY_SETTINGS, await_archived, write_project

pytestmark = pytest.mark.cluster

SITE = f"https://{OUTSIDE}/"
READ_ONLY = (200, {"status": "read_only"})
NOT_READY = (503, {"status": "not_ready"})
ANYWHERE = [HOME, f"{HOME}/data", "/archive", "/backup", "/tmp"]
PASS_SOCKET = """
import os, socket, sys

listener = socket.create_server(sys.argv[1], family=socket.AF_UNIX, backlog=4096)
os.set_inheritable(os.dup2(listener.fileno(), 3), True)
os.environ.update(LISTEN_FDS="1", LISTEN_PID=str(os.getpid()))
os.execv(sys.argv[2], sys.argv[2:])
"""
PROMPT_ALERTS = """
RAFTDJANGO["ALERT_AFTER_S"] = 10
CONSOLE = "django.core.mail.backends.console.EmailBackend"
if "MAILERS" in globals():
    MAILERS = {"default": {"BACKEND": CONSOLE}}
else:
    EMAIL_BACKEND = CONSOLE
"""


def start_unit(machine: Machine, service: str) -> Service:
    """Start a unit's command with the environment and the mounts that systemd would give it."""
    keys = read_unit(machine, f"mysite-{service}.service")["Service"]
    assert keys["User"] == "mysite"
    lines = shlex.split(keys.get("Environment", "").replace("%S", "/var/lib"))
    if "EnvironmentFile" in keys:
        lines += shlex.split(machine.path(keys["EnvironmentFile"]).read_text(), comments=True)
    variables = dict(line.split("=", 1) for line in lines)
    command = shlex.split(keys["ExecStart"])
    if "Sockets" in keys:
        path = read_unit(machine, keys["Sockets"])["Socket"]["ListenStream"]
        command = ["python", "-c", PASS_SOCKET, path, *command]
    directory = keys.get("WorkingDirectory", "/")
    return machine.start(command, Sandbox(variables, writable_paths(keys), directory=directory))


def read_unit(machine: Machine, name: str) -> RawConfigParser:
    unit = RawConfigParser(strict=False)
    unit.read_string(machine.path(f"/etc/systemd/system/{name}").read_text())
    return unit


def writable_paths(keys: SectionProxy) -> list[str]:
    paths = list(ANYWHERE)
    if keys["ProtectSystem"] == "strict":
        paths = [path.removeprefix("-") for path in shlex.split(keys.get("ReadWritePaths", ""))]
    if "PrivateTmp" in keys:
        paths.append("/tmp")
    if "RuntimeDirectory" in keys:
        paths.append("/run")  # The web server's socket is next to the runtime directories.
    if "StateDirectory" in keys:
        paths.append(f"/var/lib/{keys['StateDirectory']}")
    return paths


def start_site(page: Page, machine: Machine) -> list[Service]:
    """Start the web server and the proxy."""
    command = page.command("systemctl enable --now mysite-web")
    return [start_unit(machine, service) for service in re.findall(r"mysite-(\w+)", command)]


def shell(page: Page, machine: Machine, *lines: str) -> str:
    """Run commands in the shell that the manual sets up."""
    script = "\n".join([page.command("cd /srv/mysite; "), *lines])
    return machine.run(script, Sandbox(writable=ANYWHERE))


def install_units(page: Page, network: Network) -> None:
    """Run `raftctl systemd` once, and run the commands that it prints on every machine.

    The `systemctl` commands are skipped.
    """
    (network.project / ".venv/bin").mkdir(parents=True)
    (network.project / ".venv/bin/activate").write_text(f"PATH={PATH}\n")
    printed = network.machines[0].run(page.take("raftctl systemd"), Sandbox(writable=ANYWHERE))
    script = "\n".join(re.findall(r"^    (?!systemctl)(.*)$", printed, re.MULTILINE))
    for number, machine in enumerate(network.machines, 1):
        machine.path("/etc/systemd/system").mkdir(parents=True)
        machine.run(script.replace("n1", f"n{number}"), Sandbox(writable=[*ANYWHERE, "/etc"]))
        assert machine.path("/etc/mysite.env").stat().st_mode & 0o777 == 0o600


def extend_health_timeouts(network: Network) -> None:
    """Raise the health check timeouts of the local web servers, to allow for a busy computer.

    The timeouts between machines stay unchanged, because the proxies must detect a partition.
    """

    def extend(handler: dict) -> dict:
        if "unix/" not in str(handler.get("upstreams")):
            return handler
        return json.loads(json.dumps(handler).replace(f'"{HEALTH_TIMEOUT}"', f'"{TIMEOUT_S}s"'))

    for machine in network.machines:
        path = machine.path("/etc/mysite.proxy.json")
        config = json.loads(path.read_text(), object_hook=extend)
        assert config != json.loads(path.read_text())
        path.write_text(json.dumps(config))


def start_load_balancer(network: Network) -> Service:
    # Any certificate will do, because the clients don't verify it.
    pem = "".join(node_key_pair("any secret", OUTSIDE))
    network.outside.path("/etc/haproxy").mkdir()
    network.outside.path("/etc/haproxy/mysite.pem").write_text(pem)
    # On a busy computer, a healthy web server can exceed the timeout that the manual sets.
    config = example("servers/haproxy.cfg")
    config = re.sub(r"timeout check \d+s", f"timeout check {TIMEOUT_S:.0f}s", config)
    network.outside.path("/etc/haproxy.cfg").write_text(config)
    # On a real machine, HAProxy starts as root and is therefore allowed to bind port 80.
    allow = "echo 80 > /proc/sys/net/ipv4/ip_unprivileged_port_start"
    Service([*network.outside.enter, "sh", "-c", allow], network.directory / "sysctl.log").finish()
    haproxy = network.outside.start(["haproxy", "-db", "-f", "/etc/haproxy.cfg"], Sandbox())
    haproxy.wait_for(lambda: network.request(SITE)[0], "the load balancer")
    return haproxy


def has_writable_machine(haproxy: Service) -> bool:
    counts = re.findall(r"Server writable/.* (\d) active and", haproxy.log.read_text())
    return counts[-1] != "0"


def await_site(network: Network, nodes: set[str], orders: list[str], path: str = "") -> None:
    """Wait until six consecutive responses show these orders and come only from these nodes."""

    def is_so() -> bool:
        served = set()
        for _ in range(6):
            status, body = network.request(SITE + path)
            if status != 200 or body["orders"] != orders:
                return False
            served.add(body["node"])
        return served == nodes

    wait_until(is_so, f"{nodes} to serve {orders}")


def await_raftnodes(network: Network, raftnodes: list[Service]) -> None:
    for machine, raftnode in zip(network.machines, raftnodes, strict=True):
        url = f"https://{machine.address}:7001/raft/v1/health/ready"
        raftnode.wait_for(lambda url=url: network.request(url)[0] == 200, "a ready raftnode")


def health(network: Network, machine: Machine, path: str = "health") -> tuple[int, object]:
    return network.request(f"http://{machine.address}:8000/raft/{path}")


def check_forwarded_headers(network: Network) -> None:
    forged = ["X-Forwarded-For: 192.0.2.1", "X-Forwarded-Proto: http", "X-Forwarded-Ssl: off"]
    visitor = {"address": OUTSIDE, "scheme": "https"}
    assert network.request(f"{SITE}visitor", *forged) == (200, visitor)
    assert network.request(f"http://{OUTSIDE}/")[0] == 308


def leaders(network: Network) -> set[str | None]:
    """Return the leaders of all databases, as n1 sees them."""
    first = network.machines[0]
    lines = shlex.split(first.path("/etc/mysite.env").read_text(), comments=True)
    token = dict(line.split("=", 1) for line in lines)["MONITORING_TOKEN"]
    groups = ("default", "cache", "files")
    urls = [f"https://{first.address}:7001/raft/v1/{group}/status" for group in groups]
    return {network.request(url, f"Authorization: Bearer {token}")[1]["leader"] for url in urls}


def check_partitioned_machine_is_avoided(network: Network, orders: list[str]) -> list[str]:
    """Partition n3 and write through the load balancer. Return all orders."""
    third = network.machines[2]
    new_orders = [f"partitioned {number}" for number in range(6)]
    with network.partition(third):
        wait_until(lambda: health(network, third) == NOT_READY, "n3 to notice the partition")
        wait_until(lambda: health(network, third, "health?fallback") == READ_ONLY, "the fallback")
        assert health(network, third, "health/writable") == NOT_READY
        wait_until(lambda: leaders(network) <= {"n1", "n2"}, "leaders in the majority")
        await_site(network, {"n1", "n2"}, orders)
        for name in new_orders:
            assert network.request(SITE, name=name)[0] == 200
    return sorted(orders + new_orders)


def check_restores(page: Page, network: Network) -> None:
    """Check that restoring either the daily backup or a manual backup discards a newer order."""
    machine = network.machines[1]
    shell(page, machine, "python manage.py raftctl backup /srv/mysite/data/backup --all")
    for directory in ("/backup", "/srv/mysite/data/backup"):
        assert network.request(SITE, name="undone")[0] == 200
        restore = f"python manage.py raftctl restore {directory} --all --run-tasks"
        shell(page, machine, f"{restore} --yes --timeout 60")
        await_site(network, {"n1", "n2", "n3"}, ["kept"])


def check_undo(page: Page, network: Network) -> None:
    """Check that a backup can undo the deletion of an order."""
    machine = network.machines[1]
    delete = "python manage.py shell -c 'assert Order.objects.all().delete()[0] == 1'"
    file = "/srv/mysite/data/backup/default.sqlite3"
    restore = f"python manage.py raftctl restore {file} --missing-rows shop.Order --empty-cache"
    shell(page, machine, delete, f"{restore} --yes --timeout 60")
    await_site(network, {"n1", "n2", "n3"}, ["kept"])


@pytest.mark.slow
@pytest.mark.needs("caddy", "haproxy")
def test_deployment_checklist_works_as_written(network: Network) -> None:
    page = Page("guides/manual-deployment.md")
    first, second, _ = network.machines
    write_project(network.project, example("servers/production.py") + STEADY_SETTINGS)
    install_units(page, network)
    extend_health_timeouts(network)
    raftnodes = [start_unit(machine, "raftnode") for machine in network.machines]
    haproxy = start_load_balancer(network)
    await_raftnodes(network, raftnodes)
    check, status, migrate = page.take("check --deploy").splitlines()
    assert re.findall(r"\(raftdjango\.(\w+)\)", shell(page, first, check)) == []
    shell(page, first, f"until {status}; do :; done")
    shell(page, first, migrate)
    shell(page, first, page.command("python manage.py collectstatic"))
    webs = [start_site(page, machine)[0] for machine in network.machines]
    await_site(network, {"n1", "n2", "n3"}, [])
    assert network.request(f"{SITE}static/raftdjango/cluster.css")[0] == 200
    check_forwarded_headers(network)

    second.run(page.command("touch /run/"), Sandbox(writable=["/run/mysite-web"]))
    await_site(network, {"n1", "n3"}, [])
    assert health(network, second) == (503, {"status": "draining"})
    probe = page.command("curl --unix-socket")
    assert "draining" in second.run(probe, Sandbox(writable=["/run"]))
    second.run(page.command("rm /run/"), Sandbox(writable=["/run/mysite-web"]))

    assert network.request(SITE, name="kept")[0] == 200
    await_site(network, {"n1", "n2", "n3"}, ["kept"])
    await_archived("kept", second, partial(shell, page, second))
    assert start_unit(second, "backup").finish()
    first_backup = page.commands("raftdjango autobackup")[-1]
    shell(page, second, first_backup)
    assert "No backup was made" in shell(page, first, first_backup)
    (backup,) = second.path("/backup").glob("*-daily-*/default.sqlite3")
    assert rows(backup, "SELECT name FROM shop_order") == [("kept",)]
    assert not page.untaken, "the page has a block that no test runs"

    check_restores(page, network)
    check_undo(page, network)
    orders = check_partitioned_machine_is_avoided(network, ["kept"])

    # The load balancer excludes a machine whose raftnode is down, unless no other machine is left.
    assert "Traceback" not in raftnodes[2].stop()
    wait_until(lambda: health(network, network.machines[2]) == NOT_READY, "n3 to defer")
    await_site(network, {"n1", "n2"}, orders)
    shell(page, first, f"while {status}; do :; done")
    assert "Traceback" not in webs[1].stop() + raftnodes[1].stop()
    webs[0].wait_for(lambda: health(network, first) == NOT_READY, "the outage")
    haproxy.wait_for(lambda: not has_writable_machine(haproxy), "HAProxy to notice the outage")
    await_site(network, {"n1"}, orders, "public")
    assert network.request(SITE)[0] == 503


@pytest.mark.slow
@pytest.mark.needs("caddy", "haproxy", "redis-server")
def test_deployment_works_with_celery_and_alerts(network: Network) -> None:
    page = Page("guides/manual-deployment.md")
    first = network.machines[0]
    settings = example("servers/production.py") + STEADY_SETTINGS + PROMPT_ALERTS
    write_project(network.project, settings, celery=True)
    install_units(page, network)
    start_load_balancer(network)
    network.outside.start(["redis-server", "--save", "", "--protected-mode", "no"], Sandbox())

    raftnodes = [start_unit(machine, "raftnode") for machine in network.machines]
    await_raftnodes(network, raftnodes)
    shell(page, first, "python manage.py migrate")
    workers = [start_unit(first, service) for service in ("web", "celery", "beat")]
    alerts = start_unit(first, "alerts")
    alerts.wait_for(lambda: "not responding on n1" in alerts.log.read_text(), "the alert")
    start_unit(first, "proxy")
    alerts.wait_for(lambda: "has recovered on n1" in alerts.log.read_text(), "the recovery")
    # The load balancer excludes the machines without a web server.
    await_site(network, {"n1"}, ["by a periodic task"])

    # Regenerating the files must preserve the secrets, because the proxy's token is derived from
    # them.
    (generate,) = re.findall(r".*raftctl systemd.*", page.take("raftctl systemd"))
    shell(page, first, generate.replace(" deploy ", " again "))
    for suffix in ("env", "proxy.json"):
        installed = first.path(f"/etc/mysite.{suffix}").read_text()
        assert (network.project / f"again/n1.{suffix}").read_text() == installed
    for service in (*reversed(workers), *raftnodes):
        assert "Traceback" not in service.stop()
