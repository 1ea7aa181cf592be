"""Change and deploy the sample project as its developers would, and observe the machines."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from tests.support.harness import releases
from tests.system.hosts import image
from tests.system.hosts.clients import TIMEOUT_S, Clients, new_session
from tests.system.hosts.host import Host
from tests.system.hosts.lab import Lab
from tests.system.hosts.laptop import Laptop
from tests.system.hosts.network import SITE_NAME
from tests.system.hosts.waiting import wait_until, wait_while

PROJECT = Path(__file__).with_name("project")
SERVICES = [f"mysite-{name}.service" for name in ("raftnode", "web", "celery", "beat", "alerts")]
BACKUP_TIMER = "mysite-backup.timer"
API_KEY = "key-for-a-third-party-service"
"""The value of the variable API_KEY, which only the first laptop has."""
DEPLOY_TIMEOUT_S = 1200


class Result(NamedTuple):
    status: int
    output: str


class Checkout:
    """The project's Git checkout in `~/mysite` on a laptop."""

    def __init__(self, laptop: Laptop, logs: Path) -> None:
        self.laptop = laptop
        self.directory = laptop.home / "mysite"
        self.raftdjango: Path | None = None
        """The sources of the release that runs the deploy, instead of the working tree."""
        self._logs = logs

    def run(self, script: str) -> str:
        return self.laptop.run(f"cd mysite; {script}")

    def replace(self, name: str, old: str, new: str) -> None:
        path = self.directory / name
        text = path.read_text()
        assert text.count(old) == 1, f"{name} does not contain {old!r} exactly once."
        path.write_text(text.replace(old, new))

    def append(self, name: str, text: str) -> None:
        with (self.directory / name).open("a") as file:
            file.write(f"{text}\n")

    def commit(self, message: str) -> None:
        self.run(f"git add --all; git commit --message {shlex.quote(message)}")

    def deploy(self, *options: str, kill_when: Callable[[], bool] | None = None) -> Result:
        """Run `raftctl deploy`. If `kill_when` returns true meanwhile, kill the command."""
        command = "python manage.py raftctl deploy --settings mysite.production --yes"
        script = f"cd mysite; exec {command} {shlex.join(options)}"
        if "API_KEY" in options:
            script = f"export API_KEY={API_KEY}; {script}"
        if self.raftdjango:
            script = f"export PYTHONPATH={self.raftdjango}; {script}"
        number = len(list(self._logs.glob("deploy-*.log"))) + 1
        log = self._logs / f"deploy-{number:02}.log"
        with log.open("w") as output:
            process = self.laptop.start(
                script, stdout=output, stderr=subprocess.STDOUT, start_new_session=True
            )
        try:
            wait_until(
                lambda: process.poll() is not None or (kill_when and kill_when()),
                f"the deploy that writes to {log}",
                DEPLOY_TIMEOUT_S,
            )
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
        return Result(process.wait(), log.read_text())


class Site:
    """The sample project on the lab's hosts. Its clients run from the first install onwards."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.hosts = lab.hosts
        self.version = 1
        self.clients: Clients | None = None
        self.checkout = Checkout(lab.laptop, lab.logs)

        directory = self.checkout.directory
        shutil.copytree(PROJECT, directory, ignore=shutil.ignore_patterns("__pycache__"))
        (directory / "vendor").mkdir()
        shutil.copy(lab.wheel, directory / "vendor")
        requirements = f"./vendor/{lab.wheel.name}[celery]\ngunicorn\nwhitenoise\n"
        (directory / "requirements.txt").write_text(requirements)
        self.checkout.run("git init")
        self.checkout.commit("Start the project")

    def install(self) -> None:
        """Deploy for the first time and start the clients, unless that has been done."""
        if self.clients is None:
            self.deploy("--env", "API_KEY")
            self.clients = Clients()

    def install_with_release(self, release: str) -> None:
        """Install with an earlier raftdjango and its settings. The next deploy upgrades both."""
        checkout = self.checkout
        sources = checkout.laptop.home / release
        sources.mkdir()
        releases.unpack(release, sources)
        wheel = image.build_wheel(sources, sources)
        checkout.run(
            f"cp {wheel} vendor; cp {sources}/tests/system/hosts/project/mysite/"
            "{settings,production}.py mysite"
        )
        checkout.append("mysite/production.py", 'MEDIA_ROOT = "/srv/mysite/data/media"')
        checkout.replace("requirements.txt", self.lab.wheel.name, wheel.name)
        checkout.commit(f"Use raftdjango {release}")
        checkout.raftdjango = sources
        self.install()
        checkout.raftdjango = None
        checkout.run("git revert --no-edit HEAD")

    def commit_new_version(self, checkout: Checkout | None = None) -> None:
        """Commit the checkout's changes, and increase the version that `/about/` shows."""
        checkout = checkout or self.checkout
        old, new = f"VERSION = {self.version}\n", f"VERSION = {self.version + 1}\n"
        checkout.replace("notes/views.py", old, new)
        self.version += 1
        checkout.commit(f"Release version {self.version}")

    def deploy(self, *options: str, checkout: Checkout | None = None) -> None:
        """Deploy, and check that every machine runs the new version when the command exits."""
        result = (checkout or self.checkout).deploy(*options)
        assert result.status == 0, result.output
        for host in self.hosts:
            assert get(host, "/about/")["version"] == self.version, host
            assert get(host, "/raft/health") == {"status": "ok"}, host
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        """Wait until all units run, the cluster is healthy, and all machines are in rotation."""
        for host in self.hosts:
            wait_while(lambda host=host: _inactive_units(host), f"the units of {host}")
        self.lab.load_balancer.wait_for_machines([host.name for host in self.hosts])
        script = "output=$(mysite-manage raftctl status --check 2>&1) || echo Unhealthy: $output"
        wait_while(lambda: self.hosts[0].run(script), "a healthy cluster")

    def assert_no_write_is_lost(self) -> None:
        """Check that every machine has every write that was acknowledged before this call."""
        acknowledged = set(self.clients.acknowledged)
        assert acknowledged

        def missing_notes(host: Host) -> str:
            return ", ".join(acknowledged - set(get(host, "/notes/")["keys"]))

        for host in self.hosts:
            wait_while(lambda host=host: missing_notes(host), f"acknowledged notes on {host}")

    def status(self) -> dict:
        return json.loads(self.hosts[0].run("mysite-manage raftctl status --json"))

    def leader(self) -> Host:
        name = wait_until(lambda: self.status()["leader"], "a leader")
        (host,) = [host for host in self.hosts if host.name == name]
        return host

    def close(self) -> None:
        if self.clients:
            self.clients.close()


def get(host: Host, path: str) -> dict:
    """Request JSON from one machine's web server, bypassing the load balancer."""
    with new_session() as session:
        url = f"http://{host.address}:8000{path}"
        response = session.get(url, headers={"Host": SITE_NAME}, timeout=TIMEOUT_S)
    assert response.status_code == 200, f"{url} answered {response.status_code}: {response.text}"
    return response.json()


def current_release(host: Host) -> Path:
    return host.path("/srv/mysite/current").readlink()


def is_drained_by_deploy(host: Host) -> bool:
    return host.path("/run/mysite-web/deploy").exists()


def invocations(host: Host) -> dict[str, str]:
    """Return each service's invocation id, which systemd changes whenever it starts the service."""
    script = "systemctl show --property=InvocationID --value"
    return dict(zip(SERVICES, host.run(f"{script} {' '.join(SERVICES)}").split(), strict=True))


def environment(host: Host) -> dict[str, str]:
    """Return the variables that the machine's web server has received."""
    pid = host.run("systemctl show --property=MainPID --value mysite-web")
    assignments = host.run(f"cat /proc/{pid}/environ").strip("\0").split("\0")
    return dict(assignment.split("=", 1) for assignment in assignments)


def _inactive_units(host: Host) -> str:
    units = " ".join([*SERVICES, BACKUP_TIMER])
    return host.run(f"for unit in {units}; do systemctl is-active -q $unit || echo $unit; done")
