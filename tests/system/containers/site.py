"""The sample project's images, its containers, and a client that keeps writing to them."""

from __future__ import annotations

import itertools
import re
import shlex
import shutil
import threading
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from subprocess import CompletedProcess
from zipfile import ZipFile

import requests

from tests import LOGS
from tests.support.archive import s3
from tests.support.harness import releases
from tests.support.waiting import wait_until
from tests.system.containers import engine
from tests.system.containers.engine import cli
from tests.system.hosts import image
from tests.system.init.checkout import Checkout

DOMAIN = "www.mysite.test"
HEADERS = {"Host": DOMAIN, "X-Forwarded-Proto": "https"}
PROJECT = Path(__file__).with_name("project")
INIT_OPTIONS = (
    *("--celery", "--broker-is-empty", "--uploads", "--no-public-uploads"),
    *("--container", f"--domain={DOMAIN}", "--backups=s3://mysite", "--alerts=none"),
)
POST_TIMEOUTS_S = (1, 60)
"""A connection to the address of a stopped container is not refused, so it must time out soon."""
JOB = 'RAFTDJANGO["DEPLOY"]["JOBS"] = {"minutely": {"schedule": "* * * * *", "command": "manage.py minutely"}}\n'
SHORT_WATCH = """
import os

if os.environ.get("SHORT_WATCH"):
    try:
        from raftdjango.formats.archive import markers
    except ModuleNotFoundError:  # The image has release 0.9.
        from raftdjango.archive import markers

    markers.REFRESH_INTERVAL_S = 6
    markers.WATCH_S = 18
    ADMINS = [("Operator", "operator@mysite.test")]
    EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
"""
"""With this variable, a site is taken for lost ten times sooner, and logs its emails."""
MIGRATION = """
from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [{}]
"""
RENAME = 'migrations.RenameField("note", "price", "cents")'
VARIANTS = {
    "first": "",
    "added": 'migrations.AddField("note", "color", models.TextField(null=True))',
    # A write by the earlier code would leave a price of 1.
    "renamed": f'{RENAME}, migrations.RunSQL("UPDATE notes_note SET cents = 100 * cents")',
    "failing": f'{RENAME}, migrations.RunSQL("UPDATE no_such_table SET cents = 1")',
    "dropped": 'migrations.RemoveField("note", "file")',
    "asgi": "",
}
"""The operations of the second migration, by the name of the image."""
ASGI_SETTINGS = """
ASGI_APPLICATION = "mysite.asgi.application"
DATABASES["other"] = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": BASE_DIR / "other.sqlite3"}
"""
PRICES = {"renamed": 100}
_addresses = (f"{engine.SUBNET}.{number}" for number in itertools.cycle(range(10, 250)))


class Images:
    """Runs `init` once, and builds each variant of the project when it is first needed."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        checkout = Checkout(directory)
        self.root = checkout.root
        _set_up(checkout)

    def context(self, variant: str) -> Path:
        """Return an image's directory. If a test creates it, the test also builds the image."""
        return self._directory / variant

    def copy_project(self, variant: str) -> Path:
        """Return a new copy of the project. If a test calls this, it also builds the image."""
        context = self.context(variant)
        return shutil.copytree(self.root, context, ignore=shutil.ignore_patterns("*.sock"))

    def get(self, variant: str) -> str:
        if variant in {"previous", "upgraded"}:
            self._build_both_releases()
        elif not self.context(variant).exists():
            context = self.copy_project(variant)
            if variant != "first":
                _change_code(context / "notes", variant)
            if variant == "asgi":
                _use_asgi_and_another_database(context)
            engine.build(context, variant)
        return f"localhost/{variant}"

    def _build_both_releases(self) -> None:
        """Build the project that the previous release's `init` sets up, and then upgrade it."""
        directory = self.context("upgraded")
        if directory.exists():
            return
        directory.mkdir()
        previous = image.build_earlier_wheel(releases.SUPPORTED[-1], directory / "sources")
        with ZipFile(previous) as wheel:
            wheel.extractall(directory / "packages")
        checkout = Checkout(directory)
        checkout.use_packages(directory / "packages")
        _set_up(checkout)
        engine.build(checkout.root, "previous")

        # As in the guide to upgrades, only the wheel and its name in the requirements change.
        checkout.use_packages()
        (checkout.root / "vendor" / previous.name).unlink()
        checkout.run("-m", "raftdjango.init.requirements")
        (current,) = checkout.root.glob("vendor/raftdjango-*.whl")
        requirements = checkout.root / "requirements.txt"
        requirements.write_text(requirements.read_text().replace(previous.name, current.name))
        engine.build(checkout.root, "upgraded")


def _set_up(checkout: Checkout) -> None:
    shutil.copytree(PROJECT, checkout.root, dirs_exist_ok=True)
    checkout.init(*INIT_OPTIONS)
    checkout.close()
    with (checkout.root / "mysite/production.py").open("a") as file:
        file.write(SHORT_WATCH + JOB)


def _change_code(app: Path, variant: str) -> None:
    (app / "migrations/0002_change.py").write_text(MIGRATION.format(VARIANTS[variant]))
    replacements = {
        "added": {
            "    file = models": "    color = models.TextField(null=True)\n    file = models"
        },
        "asgi": {},
        "dropped": {"    file = models.FileField(blank=True)\n": "", ", file=file": ""},
    }.get(variant, {"price=1": "price=100", "price": "cents"})
    for path in (app / "models.py", app / "views.py"):
        text = path.read_text()
        for old, new in replacements.items():
            text = text.replace(old, new)
        path.write_text(text)


def _use_asgi_and_another_database(root: Path) -> None:
    package = root / "mysite"
    (package / "asgi.py").write_text((package / "wsgi.py").read_text().replace("wsgi", "asgi"))
    settings = (package / "settings.py").read_text()
    (package / "settings.py").write_text(
        settings.replace("\nconfigure(", f"{ASGI_SETTINGS}configure(")
    )
    with (package / "production.py").open("a") as file:
        file.write('RAFTDJANGO["DEPLOY"]["MIGRATE"] = ["default", "other"]\n')
    with (root / "requirements.txt").open("a") as file:
        file.write("uvicorn\nwebsockets\n")


def log_file(name: str) -> Path:
    directory = LOGS / "containers"
    directory.mkdir(parents=True, exist_ok=True)
    return directory / f"{name}.log"


def _to_ipv6(address: str) -> str:
    return engine.IPV6_PREFIX + address.rpartition(".")[2]


class Container:
    def __init__(
        self, name: str, address: str, *, port: int = 8000, client: Sequence[str] = (engine.NAME,)
    ) -> None:
        """`client` is the command that controls the engine on the container's host."""
        self.name = name
        self.address = address
        self.url = f"http://{address}:{port}"
        self.client = client

    def _cli(self, *arguments: str) -> str:
        return engine.run(*self.client, *arguments, self.name).stdout.strip()

    def log(self) -> str:
        return self._cli("logs")

    def save_log(self, name: str) -> None:
        result = engine.run(*self.client, "logs", "--timestamps", self.name, check=False)
        if not result.returncode:
            log_file(name).write_text(result.stdout)

    def processes(self) -> dict[int, str]:
        """Return the command lines by their ids in the sandbox, without the health check."""
        columns = ["-o", "pid,args"] if engine.IS_DOCKER else ["hpid", "args"]
        lines = cli("top", self.name, *columns).splitlines()[1:]
        rows = (line.split(None, 1) for line in lines if "/raft/health" not in line)
        return {int(pid): command for pid, command in rows if pid.isdigit()}

    def pass_health_check(self) -> None:
        """Wait until the image's own health check has succeeded."""
        if engine.IS_DOCKER:
            wait_until(
                lambda: self.inspect(".State.Health.Status") == "healthy",
                "the health check",
                pause_s_min=1,
            )
        else:
            self._cli("healthcheck", "run")

    def wait_until_redundant(self) -> None:
        def is_redundant() -> bool:
            result = self.execute("raftdjango manage raftctl status --check --skip-checks")
            return result.returncode == 0 and "survive the loss of 1 more" in result.stdout

        wait_until(is_redundant, "three healthy nodes", pause_s_min=2)

    def wait_for_log(self, pattern: str) -> re.Match[str]:
        return wait_until(
            lambda: re.search(pattern, self.log()), f"{pattern!r} in the log", 600, pause_s_min=1
        )

    def emails(self) -> list[str]:
        """Return the subjects of the emails that a container with `SHORT_WATCH` has sent."""
        subjects = re.findall(r"^Subject:\s+(.*(?:\n .*)?)", self.log(), re.MULTILINE)
        # The first daily backup reports the unversioned bucket, if a scenario runs at that time.
        return [subject for subject in subjects if "The bucket of the backups" not in subject]

    def health(self, check: str = "") -> str | None:
        with suppress(requests.RequestException):
            return requests.get(f"{self.url}/raft/health{check}", timeout=10).json()["status"]
        return None

    def wait(self, timeout_s: float = 300) -> Container:
        wait_until(
            lambda: self.health() == "ok", f"{self.name} to serve", timeout_s, pause_s_min=0.2
        )
        return self

    def get(self, path: str, **headers: str) -> requests.Response:
        response = requests.get(f"{self.url}/{path}", headers=HEADERS | headers, timeout=60)
        response.raise_for_status()
        return response

    def post(self, path: str, **form: str) -> int:
        return requests.post(
            f"{self.url}/{path}", form, headers=HEADERS, timeout=POST_TIMEOUTS_S
        ).status_code

    def execute(self, line: str) -> CompletedProcess[str]:
        return engine.run(*self.client, "exec", self.name, *shlex.split(line), check=False)

    def run(self, line: str, *, status: int = 0) -> str:
        """Run a command line with `exec`, and return its output."""
        result = self.execute(line)
        assert result.returncode == status, result.stdout
        return result.stdout

    def status(self) -> str:
        """Return the output of `raftdjango status` on one line, whatever its exit status is."""
        return " ".join(self.execute("raftdjango status").stdout.split())

    def shell(self, code: str) -> str:
        return self.run(f"raftdjango manage shell --verbosity=0 -c {shlex.quote(code)}")

    def inspect(self, field: str) -> str:
        return self._cli("inspect", f"--format={{{{{field}}}}}")

    def stop(self) -> None:
        self._cli("stop", "--time=120")
        assert self.inspect(".State.ExitCode") == "0", self.log()

    def kill(self) -> None:
        self._cli("kill")
        self._cli("wait")


class Site:
    """The containers and volumes of one test, and the client that writes to them."""

    def __init__(self, name: str, images: Images, bucket: s3.S3Server) -> None:
        self._name = name
        self._images = images
        self._bucket = bucket
        self._node_addresses = {node: next(_addresses) for node in ("n1", "n2", "n3")}
        self.peers = ",".join(f"{node}={host}" for node, host in self._node_addresses.items())
        self.variables: dict[str, str] = {}
        self.containers: list[Container] = []
        self.acknowledged: list[str] = []
        self._acknowledged_at: list[float] = []
        self.failures = 0
        self._failure_log = log_file(f"{name}-failed-writes")
        self._failure_log.unlink(missing_ok=True)
        self._is_writing = threading.Event()
        self._writer: threading.Thread | None = None
        self.targets: list[Container] = []
        """The containers that the client sends its requests to, as a load balancer would."""

    def environment(self) -> dict[str, str]:
        """Return the variables that all of the site's containers get."""
        return {
            "SECRET_KEY": "the key of the site's tests, which is long enough for Django's checks",
            "RAFTDJANGO_SECRET": "the secret of the cluster",
            "RAFTDJANGO_BACKUPS": f"s3://{s3.BUCKET}/{self._name}?addressing_style=path"
            f"&region_name=us-east-1&endpoint_url={self._bucket.options['endpoint_url']}",
            "AWS_ACCESS_KEY_ID": s3.KEY,
            "AWS_SECRET_ACCESS_KEY": s3.SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
            **self.variables,
        }

    def start(self, variant: str, *options: str, node: str = "n1", **variables: str) -> Container:
        """Start a container. Only a node with peers has a fixed address."""
        environment = self.environment() | variables
        has_peers = "RAFTDJANGO_PEERS" in variables
        address = self._node_addresses[node] if has_peers else next(_addresses)
        container = Container(f"{self._name}-{len(self.containers)}", address)
        cli(
            "run",
            "--detach",
            f"--name={container.name}",
            *engine.network_options(address, _to_ipv6(address)),
            *([f"--hostname={node}"] if has_peers else []),
            *([f"--volume={self._name}-{node}:/data"] if node else []),
            *(f"--env={name}={value}" for name, value in environment.items()),
            "--memory=768m",
            "--memory-swap=768m",
            *options,
            self._images.get(variant),
        )
        engine.pin_bridge_addresses()
        self.containers.append(container)
        return container

    def start_node(self, variant: str, node: str, **variables: str) -> Container:
        return self.start(variant, node=node, RAFTDJANGO_PEERS=self.peers, **variables)

    def use_ipv6_between_nodes(self) -> None:
        self.peers = ",".join(f"[{_to_ipv6(host)}]" for host in self._node_addresses.values())

    def lose_volume(self, node: str) -> None:
        """Delete a volume, together with the containers that use it."""
        self._save_logs()
        engine.remove_containers(f"--filter=volume={self._name}-{node}")
        cli("volume", "rm", f"{self._name}-{node}")

    def copy_volume(self, source: str, target: str) -> None:
        cli("volume", "create", f"{self._name}-{target}")
        paths = [
            cli("volume", "inspect", "--format={{.Mountpoint}}", f"{self._name}-{node}")
            for node in (source, target)
        ]
        engine.run("cp", "--archive", "--no-target-directory", *paths)

    def stored_files(self) -> set[str]:
        objects = self._bucket.storage().bucket.objects.filter(Prefix=f"{self._name}/")
        return {item.key for item in objects}

    def write_to(self, *containers: Container) -> None:
        """Keep writing to these containers, and return once some writes have succeeded."""
        self.targets = list(containers)
        if self._writer is None:
            self._is_writing.set()
            self._writer = threading.Thread(target=self._write)
            self._writer.start()
        count = len(self.acknowledged) + 3 * len(containers)
        wait_until(lambda: len(self.acknowledged) >= count, "writes to succeed")

    def _write(self) -> None:
        while self._is_writing.is_set():
            key = f"note-{len(self.acknowledged) + self.failures}"
            targets = self.targets
            target = targets[len(self.acknowledged) % len(targets)]
            try:
                status = str(target.post("write", key=key))
            except requests.RequestException as error:
                status = str(error)
            if status == "201":
                self.acknowledged.append(key)
                self._acknowledged_at.append(time.monotonic())
            else:
                self.failures += 1
                with self._failure_log.open("a") as log:
                    log.write(f"{datetime.now(UTC).isoformat()} {target.name}: {status}\n")
                self.targets = self.targets[1:] + self.targets[:1]
            time.sleep(0.2)

    def stop_writing(self) -> None:
        self._is_writing.clear()
        if self._writer:
            self._writer.join()
        self._writer = None

    def pause_since(self, moment: float) -> float:
        """Return the longest time without a successful write."""
        times = [moment, *(item for item in self._acknowledged_at if item > moment)]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def verify(self, container: Container, variant: str = "first") -> None:
        """Check that no acknowledged write is lost, and that no task or job has run twice."""
        self.stop_writing()
        data = container.get("notes").json()
        assert set(self.acknowledged) <= data["notes"].keys()
        assert set(data["notes"].values()) == {PRICES.get(variant, 1)}
        repeated = [name for name, count in Counter(data["runs"]).items() if count > 1]
        assert not repeated, f"These have run more than once: {repeated}"

    def _save_logs(self) -> None:
        for container in self.containers:
            container.save_log(container.name)

    def close(self) -> None:
        self.stop_writing()
        self._save_logs()
        engine.remove_containers_and_volumes()
