"""Deploy the sample project with or without a load balancer, and observe the machines."""

from __future__ import annotations

import json
import shlex
import shutil
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import requests
from cryptography import x509

from raftdjango.formats.archive import open_archive
from tests.system.hosts import network
from tests.system.hosts.authority import ROOT_CERTIFICATE
from tests.system.hosts.checkout import Checkout
from tests.system.hosts.clients import TIMEOUT_S, URL, Clients, new_session
from tests.system.hosts.command import Result
from tests.system.hosts.host import NAS, SSH_USER, Host
from tests.system.hosts.lab import Lab
from tests.system.hosts.network import SITE_NAME
from tests.system.hosts.services import WRITABLE_PATH
from tests.system.hosts.terminal import run_in_terminal
from tests.system.hosts.waiting import wait_until, wait_while

PROJECT = Path(__file__).with_name("project")
SERVICES = [f"mysite-{name}.service" for name in ("raftnode", "web", "celery", "beat", "alerts")]
BACKUP_TIMER = "mysite-backup.timer"
PROXY = "mysite-proxy.service"
RAFTNODE = "mysite-raftnode.service"
CUTOVER_PLAN = "Plan: a cutover."
SECRET_NAMES = ["API_KEY", "MONITORING_TOKEN", "RAFTDJANGO_SECRET", "SECRET_KEY"]
DNS_SETTINGS = f"""
ASGI_APPLICATION = "mysite.asgi.application"
RAFTDJANGO["DEPLOY"]["ACME_URL"] = "https://{network.AUTHORITY_NAME}:14000/dir"
"""


class Site(ABC):
    """The sample project on the lab's hosts. Its clients run from the first install onwards."""

    application_file = "mysite/wsgi.py"
    clients_class = Clients
    health_path = WRITABLE_PATH
    """The URL that the load balancer checks."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.hosts = lab.hosts
        self.version = 1
        self.clients: Clients | None = None
        self.checkout = Checkout(lab.laptop, lab.logs)
        self._create_project()

    def _create_project(self) -> None:
        lab = self.lab
        directory = self.checkout.directory
        shutil.copytree(PROJECT, directory, ignore=shutil.ignore_patterns("__pycache__"))
        (directory / "vendor").mkdir()
        shutil.copy(lab.wheel, directory / "vendor")
        requirements = f"./vendor/{lab.wheel.name}[celery]\ngunicorn\n"
        (directory / "requirements.txt").write_text(requirements)
        self.checkout.append(".python-version", lab.server.debian.python_version)
        self.checkout.run("git init")
        self.checkout.commit("Start the project")

    @abstractmethod
    def addresses(self, hosts: list[Host]) -> list[str]:
        """Return the addresses through which visitors reach these machines."""

    @abstractmethod
    def route_to(self, hosts: list[Host]) -> None:
        """Wait until the clients' requests go to exactly these machines."""

    @abstractmethod
    def request(self, host: Host, path: str) -> requests.Response:
        """Send a GET request to one machine."""

    def get(self, host: Host, path: str) -> dict:
        response = self.request(host, path)
        status = response.status_code
        assert status == 200, f"{path} on {host} answered {status}: {response.text}"
        return response.json()

    def others(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other is not host]

    def install(self) -> None:
        """Deploy for the first time and start the clients, unless that has been done."""
        if self.clients is None:
            self.deploy("--env", "API_KEY")
            self.start_clients()

    def start_clients(self) -> None:
        self.clients = self.clients_class(self.addresses(self.hosts))
        self.clients.wait_for_writes(1)

    def type(self, host: Host | None, script: str, *, answer: str = "yes", status: int = 0) -> str:
        """Type commands after logging in to a machine, or in the checkout if `host` is None."""
        if host:
            script = shlex.join(["ssh", "-qt", f"{SSH_USER}@{host.address}", f"set -e\n{script}"])
        script = f"{self.checkout.prelude}\n{script}"
        result = run_in_terminal(self.lab.laptop, script, answer, self.lab.logs / "terminal.log")
        assert result.status == status, f"{script}\n{result.output}"
        return result.output

    def commit_new_version(self, checkout: Checkout | None = None) -> None:
        """Commit the checkout's changes, and increase the version that `/about/` shows."""
        checkout = checkout or self.checkout
        old = f"VERSION = {self.version}\n"
        new = f"VERSION = {self.version + 1}\n"
        checkout.replace("notes/views.py", old, new)
        self.version += 1
        checkout.commit(f"Release version {self.version}")

    def deploy(self, *options: str, checkout: Checkout | None = None) -> str:
        """Deploy, check that the deploy has succeeded, and return its output."""
        result = (checkout or self.checkout).deploy(*options)
        self.assert_deployed(result)
        return result.output

    def assert_deployed(self, result: Result) -> None:
        """Check that every machine runs the new version, now that the command has exited."""
        assert result.status == 0, result.output
        for host in self.hosts:
            assert self.get(host, "/about/")["version"] == self.version, host
            assert self.get(host, "/raft/health") == {"status": "ok"}, host
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        """Wait until all units run, the cluster is healthy, and all machines are in rotation."""
        for host in self.hosts:
            wait_while(lambda host=host: _inactive_units(host), f"the units of {host}")
        script = 'output=$(mysite-manage raftctl status --check 2>&1) || echo "Unhealthy: $output"'
        wait_while(lambda: self.hosts[0].run(script), "a healthy cluster")
        self.route_to(self.hosts)

    def reboot(self, host: Host) -> None:
        host.reboot()
        self.wait_until_healthy()
        self.clients.assert_no_failures()

    def power_off(self, host: Host) -> None:
        """Power off a machine. Requests may fail until the others have a leader and all traffic."""
        with self.clients.tolerating_failures():
            host.power_off()
            self.route_to(self.others(host))
            self.clients.wait_for_writes(10)

    def replace_with_empty_machine(self, host: Host) -> None:
        host.wipe()
        host.power_on()
        host.wait_until_booted()
        self.checkout.run(f"ssh-keygen -R {host.address}")

    def wait_until_archived(self) -> None:
        """Wait until the archive has every write that the first machine has applied."""
        for alias in ("default", "files"):
            status = json.loads(
                self.hosts[0].run(f"mysite-manage raftctl status --json --database {alias}")
            )
            archive = open_archive(alias, str(NAS / "archive"))

            def is_archived(archive=archive, status=status) -> bool:
                timelines = archive.timelines(status["cluster_id"])
                return any(
                    timeline.bases
                    and timeline.bases_for(max(status["applied_index"], timeline.end.last))
                    for timeline in timelines
                )

            wait_until(is_archived, f"the archive of {alias}")

    def assert_tasks_run(self) -> None:
        """Check that a worker runs a task that a view sends, and that beat sends periodic tasks."""
        host = self.hosts[0]
        ticks = self.get(host, "/about/")["ticks"]
        key = wait_until(lambda: self.clients.acknowledged[-1:], "a note")[0]
        with new_session() as session:
            url = f"{URL}/notes/{key}/"
            assert session.post(f"{url}publish/").status_code == 202
            wait_until(lambda: '"published": true' in session.get(url).text, "a task")
        wait_until(lambda: self.get(host, "/about/")["ticks"] > ticks, "a periodic task")

    def assert_no_write_is_lost(self) -> None:
        """Check that every machine has every write that was acknowledged before this call."""
        acknowledged = set(self.clients.acknowledged)
        assert acknowledged

        def missing_notes(host: Host) -> str:
            return ", ".join(acknowledged - set(self.get(host, "/notes/")["keys"]))

        for host in self.hosts:
            wait_while(lambda host=host: missing_notes(host), f"acknowledged notes on {host}")

    def assert_databases_are_identical(self) -> None:
        self.hosts[0].run("mysite-manage raftctl verify")

    def installed_versions(self) -> set[str]:
        """Return the versions of raftdjango in the machines' current releases."""
        code = "import raftdjango; print(raftdjango.__version__)"
        script = f"/srv/mysite/current/.venv/bin/python -B -c '{code}'"
        return {host.run(script) for host in self.hosts}

    def status(self) -> dict:
        return json.loads(self.hosts[0].run("mysite-manage raftctl status --json"))

    def leader(self) -> Host:
        name = wait_until(lambda: self.status()["leader"], "a leader")
        (host,) = [host for host in self.hosts if host.name == name]
        return host

    def close(self) -> None:
        if self.clients:
            self.clients.close()
            (self.lab.logs / "tolerated-failures.log").write_text("\n".join(self.clients.tolerated))


class DnsSite(Site):
    """An ASGI site without a load balancer. Its name has one DNS record for each machine."""

    application_file = "mysite/asgi.py"

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        self.publish_records()

    def _create_project(self) -> None:
        super()._create_project()
        checkout = self.checkout
        checkout.replace("mysite/production.py", f'    balancer=["{network.ADDRESS}"],\n', "")
        checkout.append("mysite/production.py", DNS_SETTINGS)
        checkout.replace("mysite/settings.py", "celery=True", "celery=True, uploads=True")
        checkout.append("requirements.txt", "uvicorn\nwebsockets")
        checkout.commit("Serve HTTPS and WebSockets")

    def publish_records(self) -> None:
        self.lab.name_server.set_records(self.addresses(self.hosts))

    def addresses(self, hosts: list[Host]) -> list[str]:
        return [host.address for host in hosts]

    def route_to(self, hosts: list[Host]) -> None:
        for host in hosts:
            wait_until(lambda host=host: self.request(host, "/raft/health").ok, f"{host} to serve")
        if self.clients:
            self.clients.use(self.addresses(hosts))

    def request(self, host: Host, path: str) -> requests.Response:
        with new_session(host.address) as session:
            return session.get(URL + path, timeout=TIMEOUT_S)

    # Unlike a browser, the clients never try a second address, so they must leave a machine first.

    def reboot(self, host: Host) -> None:
        self.route_to(self.others(host))
        super().reboot(host)

    def power_off(self, host: Host) -> None:
        self.route_to(self.others(host))
        super().power_off(host)


class BalancedSite(Site):
    """A WSGI site behind the load balancer."""

    def addresses(self, hosts: list[Host]) -> list[str]:
        return [network.ADDRESS]

    def route_to(self, hosts: list[Host]) -> None:
        self.lab.load_balancer.wait_for_machines([host.name for host in hosts])

    def request(self, host: Host, path: str) -> requests.Response:
        with new_session() as session:
            url = f"http://{host.address}:8000{path}"
            headers = {"X-Forwarded-Proto": "https"}
            return session.get(url, headers=headers, timeout=TIMEOUT_S, allow_redirects=False)


def served_certificate(host: Host) -> x509.Certificate:
    """Return the certificate on the machine's port 443, after verifying it."""
    context = ssl.create_default_context(cafile=ROOT_CERTIFICATE)
    with (
        socket.create_connection((host.address, 443), TIMEOUT_S) as connection,
        context.wrap_socket(connection, server_hostname=SITE_NAME) as tls,
    ):
        return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True))


def current_release(host: Host) -> Path:
    return host.path("/srv/mysite/current").readlink()


def runs_current_caddy(host: Host) -> bool:
    """Return whether the proxy runs the Caddy from the mirror, instead of Debian's."""
    pid = host.run(f"systemctl show --property=MainPID --value {PROXY}")
    return host.run(f"readlink /proc/{pid}/exe").startswith("/srv/mysite/toolchain/")


def is_switching(host: Host) -> bool:
    return host.path("/run/mysite.switching").exists()


def invocations(host: Host) -> dict[str, str]:
    """Return each service's invocation id, which systemd changes whenever it starts the service."""
    script = "systemctl show --property=InvocationID --value"
    return dict(zip(SERVICES, host.run(f"{script} {' '.join(SERVICES)}").split(), strict=True))


@contextmanager
def nothing_restarts(site: Site) -> Iterator[None]:
    before = [(current_release(host), invocations(host)) for host in site.hosts]
    yield
    assert [(current_release(host), invocations(host)) for host in site.hosts] == before


@contextmanager
def raftnodes_keep_running(hosts: list[Host]) -> Iterator[None]:
    before = [invocations(host)[RAFTNODE] for host in hosts]
    yield
    assert [invocations(host)[RAFTNODE] for host in hosts] == before, "A raftnode has restarted."


@contextmanager
def proxies_are_undisturbed(site: Site) -> Iterator[None]:
    """Check that no proxy restarts, orders a certificate, or is dropped by the load balancer.

    If no machine is ever dropped, it does not matter how long a balancer takes to readmit it.
    """

    def observe() -> dict:
        script = f"systemctl show --property=InvocationID {PROXY}"
        return {
            "invocations": [host.run(script) for host in site.hosts],
            "orders": site.lab.authority.orders(),
            "removals": site.lab.load_balancer.removals(),
        }

    before = observe()
    yield
    assert observe() == before


def authority_file(host: Host) -> str:
    """Save the nodes' certificate authority as the guide to monitoring does, and return the path."""
    host.run("mysite-manage raftcerts --authority > /root/ca.crt")
    return str(host.path("/root/ca.crt"))


def environment(host: Host) -> dict[str, str]:
    """Return the variables that the machine's web server has received."""
    pid = host.run("systemctl show --property=MainPID --value mysite-web")
    assignments = host.run(f"cat /proc/{pid}/environ").strip("\0").split("\0")
    return dict(assignment.split("=", 1) for assignment in assignments)


def secrets(host: Host) -> dict[str, str]:
    variables = environment(host)
    return {name: variables[name] for name in SECRET_NAMES}


def _inactive_units(host: Host) -> str:
    units = " ".join([*SERVICES, BACKUP_TIMER])
    return host.run(f"for unit in {units}; do systemctl is-active -q $unit || echo $unit; done")
