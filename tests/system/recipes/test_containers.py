"""The manual's files for containers match their schemas, and their commands work."""

from __future__ import annotations

import re
import shlex
import shutil
import signal
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.recipes.machines import Machine, Network, Sandbox, Service
from tests.system.recipes.page import EXAMPLES, Page, example
from tests.system.recipes.project import (
    STEADY_SETTINGS,
    add_required_field,
    await_archived,
    write_project,
)

VIA_HTTPS = "X-Forwarded-Proto: https"
"""The header that a load balancer adds after it has terminated TLS."""
SECRET = "what-the-nodes-of-the-$tests-sign-with"
TERMINATED = 128 + signal.SIGTERM
GUIDE = Page("guides/manual-deployment.md")
COMPOSE_VALIDATOR = "check-jsonschema --builtin-schema vendor.compose-spec"
KUBERNETES_VALIDATOR = "kubernetes-validate --strict -k 1.29"


def manifests() -> dict[tuple[str, str], Any]:
    """Return the `spec` of each Kubernetes object, by its kind and name."""
    found = yaml.safe_load_all(example("kubernetes/mysite.yaml"))
    return {
        (manifest["kind"], manifest["metadata"]["name"]): manifest["spec"] for manifest in found
    }


def validate(path: Path) -> None:
    validator = COMPOSE_VALIDATOR if path.name == "compose.yaml" else KUBERNETES_VALIDATOR
    program, *options = validator.split()
    command = [Path(sys.executable).with_name(program), *options, path]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    "name", ["separate-containers/compose.yaml", "kubernetes/mysite.yaml", "run-kubernetes.yaml"]
)
def test_example_files_match_their_schemas(name: str) -> None:
    validate(EXAMPLES / name)


def test_compose_file_for_one_container_matches_its_schema(tmp_path: Path) -> None:
    path = tmp_path / "compose.yaml"
    path.write_text(Page("guides/containers.md").take("# compose.yaml"))
    validate(path)


def test_manifests_have_the_settings_that_kubernetes_requires() -> None:
    found = manifests()
    nodes = found["StatefulSet", "mysite"]
    assert nodes["podManagementPolicy"] == "Parallel"
    peers = found["Service", nodes["serviceName"]]
    assert (peers["clusterIP"], peers["publishNotReadyAddresses"]) == ("None", True)
    pod = nodes["template"]["spec"]
    (claim,) = filter(None, (volume.get("persistentVolumeClaim") for volume in pod["volumes"]))
    assert found.pop(("PersistentVolumeClaim", claim["claimName"]))["accessModes"] == [
        "ReadWriteMany"
    ]
    volumes = [*pod["volumes"], *(claim["metadata"] for claim in nodes["volumeClaimTemplates"])]
    assert pod["shareProcessNamespace"]
    web, _ = pod["containers"]
    assert {mount["name"] for mount in web["volumeMounts"]} == {
        volume["name"] for volume in volumes
    }
    program, pause_s = web["lifecycle"]["preStop"]["exec"]["command"]
    # After this pause, gunicorn and the raftnode may each take 30 seconds to stop.
    assert program == "sleep"
    assert 0 < int(pause_s) <= pod["terminationGracePeriodSeconds"] - 60
    for spec in found.values():
        labels = spec["selector"].get("matchLabels", spec["selector"])
        assert labels == nodes["template"]["metadata"]["labels"]


@pytest.mark.parametrize("directory", ["servers", "separate-containers", "kubernetes", "tls"])
def test_the_guide_links_to_every_example_file(directory: str) -> None:
    linked = re.findall(rf"\(\.\./examples/deployment/{directory}/([^)]+)\)", GUIDE.text)
    assert set(linked) == {path.name for path in (EXAMPLES / directory).iterdir()}


@pytest.mark.parametrize("name", ["separate-containers/mysite.env", "kubernetes/mysite.yaml"])
def test_secrets_are_quoted(name: str) -> None:
    assert re.findall(r"SECRET(?:_KEY)?=(\S+)", example(name)) == ["'...'"] * 2


def place_order(network: Network, machine: Machine, name: str) -> int:
    return network.request(f"http://{machine.address}:8000/", VIA_HTTPS, name=name)[0]


def lose_volume(machine: Machine) -> None:
    shutil.rmtree(volume := machine.path("/srv/mysite/data"))
    volume.mkdir()


def advised_command(error: str) -> str:
    return (
        "python " + re.findall(r"run '(manage\.py [^']+)'", error.partition("CommandError")[2])[0]
    )


def orders(network: Network, machine: Machine, path: str = "") -> list[str] | None:
    status, body = network.request(f"http://{machine.address}:8000/{path}", VIA_HTTPS)
    return body["orders"] if status == 200 else None


def share_directories(network: Network) -> None:
    """Share the `/archive` and `/backup` directories of `outside` with all machines, like NFS."""
    for machine, directory in product(network.machines, ("/archive", "/backup")):
        machine.path(directory).rmdir()
        machine.path(directory).symlink_to(network.outside.path(directory))


def back_up_and_restore(network: Network, sandbox: Sandbox) -> None:
    """Create the order `kept`, take a backup, and restore the backup.

    `sandbox` is a container on the first machine.
    """
    first, second, _ = network.machines
    assert network.request(f"http://{first.address}:8000/", VIA_HTTPS, name="kept")[0] == 200
    first.run("raftdjango autobackup --local --timeout 60", sandbox)
    await_archived("kept", first, lambda line: first.run(line, sandbox))
    first.run("python manage.py raftctl backup - > /tmp/backup", sandbox)
    assert network.request(f"http://{second.address}:8000/", VIA_HTTPS, name="undone")[0] == 200
    first.run("python manage.py raftctl restore /tmp/backup --yes --run-tasks", sandbox)
    wait_until(lambda: all(orders(network, m) == ["kept"] for m in network.machines), "the backup")


class Compose:
    """Simulates Docker Compose running the Compose file on one machine."""

    def __init__(self, machine: Machine, node: str) -> None:
        self.machine = machine
        self.services = yaml.safe_load(example("separate-containers/compose.yaml"))["services"]
        text = example("separate-containers/mysite.env")
        text = text.replace("=n1", f"={node}").replace("...", SECRET)
        lines = shlex.split(text.replace("10.0.0.1", machine.address), comments=True)
        self._env_files = {"mysite.env": dict(line.split("=", 1) for line in lines)}

    def sandbox(self, name: str) -> Sandbox:
        service = self.services[name]
        assert (service["read_only"], service["network_mode"]) == (True, "host")
        volumes = [volume.split(":")[1] for volume in service["volumes"]]
        user = int(service["user"].split(":")[0])
        variables = self._env_files[service["env_file"]] | service["environment"]
        return Sandbox(variables, volumes + service["tmpfs"], user)

    def up(self, name: str) -> Service:
        return self.machine.start(self.services[name]["command"], self.sandbox(name))

    def run(self, line: str, status: int = 0) -> str:
        return self.machine.run(line, self.sandbox("web"), status)

    def is_healthy(self, name: str = "raftnode") -> bool:
        _, line = self.services[name]["healthcheck"]["test"]
        check = self.machine.start(["sh", "-c", line.replace("$$", "$")], self.sandbox(name))
        return check.process.wait(TIMEOUT_S) == 0


def start_healthy(hosts: list[Compose], name: str) -> list[Service]:
    services = [host.up(name) for host in hosts]
    for host, service in zip(hosts, services, strict=True):
        # Reading the log is much cheaper than repeating the health check.
        started = {"raftnode": " ready", "web": "Booting worker"}[name]
        service.wait_for(lambda log=service.log, text=started: text in log.read_text(), name)
        service.wait_for(lambda host=host: host.is_healthy(name), f"a healthy {name}")
    return services


@pytest.mark.cluster
@pytest.mark.slow
def test_compose_recipe_works(network: Network) -> None:
    write_project(network.project, example("separate-containers/production.py") + STEADY_SETTINGS)
    share_directories(network)
    hosts = [Compose(machine, f"n{n}") for n, machine in enumerate(network.machines, 1)]
    first = hosts[0]
    raftnodes = start_healthy(hosts, "raftnode")
    check, status, migrate = GUIDE.take("check --deploy").splitlines()
    first.run(check)
    first.run(f"until {status}; do :; done")
    first.run(migrate)
    webs = start_healthy(hosts, "web")
    back_up_and_restore(network, first.sandbox("web"))

    # Stop all machines, and restart only one of them.
    for service in (*webs, *raftnodes):
        assert not re.search("Traceback|ERROR", service.stop()), service.log.read_text()
    raftnode = first.up("raftnode")
    web = first.up("web")
    reads = f"http://{first.machine.address}:7001/raft/v1/health/reads"
    raftnode.wait_for(lambda: network.request(reads)[0] == 200, "the raftnode")
    web.wait_for(lambda: orders(network, first.machine, "public") == ["kept"], "the site")
    assert orders(network, first.machine) is None
    assert not first.is_healthy()

    # Lose all volumes, and start all containers of one machine without migrating.
    web.stop()
    raftnode.stop()
    for host in hosts:
        lose_volume(host.machine)
    web, alerts, backups = map(first.up, ["web", "alerts", "backups"])
    start_healthy(hosts, "raftnode")
    error = first.run(migrate, status=1)
    assert "restore latest" in error
    web.wait_for(lambda: "Waiting for" in web.log.read_text(), "the check of the migrations")
    assert place_order(network, first.machine, "too early") == 0
    first.run(advised_command(error))
    first.run(migrate)
    web.wait_for(lambda: orders(network, first.machine) == ["kept"], "the restored site")
    assert "Alerts go to" in alerts.stop(TERMINATED)
    assert "Backups run daily" in backups.stop(TERMINATED)

    add_required_field(network.project)
    error = first.run(migrate, status=1)
    assert place_order(network, first.machine, "old code") == 200
    web.stop()
    first.run(advised_command(error))
    start_healthy([first], "web")
    assert place_order(network, first.machine, "new code") == 200


class Pod:
    """Simulates a kubelet running the pod's template on one machine."""

    def __init__(self, network: Network, spec: dict[str, Any], number: int) -> None:
        self.network = network
        self.spec = spec
        self.name = f"mysite-{number}"
        self.machine = network.machines[number]
        self.raftnode, self.alerts, self.migrate = spec["initContainers"]
        self.web, self.backups = spec["containers"]
        self.running: list[Service] = []

    def sandbox(self, container: dict[str, Any]) -> Sandbox:
        assert container["securityContext"]["readOnlyRootFilesystem"]
        sources = [
            ({"fieldRef": {"fieldPath": "metadata.name"}}, self.name),
            ({"secretKeyRef": {"name": "mysite", "key": "RAFTDJANGO_SECRET"}}, SECRET),
            ({"secretKeyRef": {"name": "mysite", "key": "SECRET_KEY"}}, SECRET * 2),
        ]
        variables = {
            variable["name"]: variable.get("value")
            or next(v for s, v in sources if s == variable["valueFrom"])
            for variable in container["env"]
        }
        mounts = [mount["mountPath"] for mount in container["volumeMounts"]]
        return Sandbox(variables, mounts, self.spec["securityContext"]["runAsUser"])

    def start(self, container: dict[str, Any]) -> Service:
        return self.machine.start(container["command"], self.sandbox(container))

    def run(self, line: str) -> str:
        return self.machine.run(line, self.sandbox(self.raftnode))

    def passes(self, probe: str) -> bool:
        containers = [container for container in (self.raftnode, self.web) if probe in container]
        return all(self._responds(container[probe]["httpGet"]) for container in containers)

    def _responds(self, get: dict[str, Any]) -> bool:
        url = f"http://{self.machine.address}:{get['port']}{get['path']}"
        return self.network.request(url)[0] == 200

    def create(self) -> None:
        self.running = [self.start(self.raftnode)]

    def delete(self) -> None:
        for service in reversed(self.running):
            assert not re.search("Traceback|ERROR", service.stop()), service.log.read_text()


def run_migrations(*pods: Pod, status: int = 0) -> list[str]:
    """Run the `migrate` containers of these pods at the same time, and return their logs."""
    for pod in pods:
        pod.running[0].wait_for(lambda pod=pod: pod.passes("startupProbe"), "the startup probe")
    containers = [pod.start(pod.migrate) for pod in pods]
    return [container.finish(status) for container in containers]


def await_ready(*pods: Pod) -> None:
    """Migrate and start the web servers of these pods at the point when a kubelet would."""
    run_migrations(*pods)
    for pod in pods:
        pod.running.append(pod.start(pod.web))
    for pod in pods:
        pod.running[1].wait_for(
            lambda pod=pod: (
                orders(pod.network, pod.machine) is not None and pod.passes("readinessProbe")
            ),
            "a ready pod",
        )


def create_pods(network: Network) -> list[Pod]:
    write_project(network.project, example("kubernetes/production.py") + STEADY_SETTINGS)
    share_directories(network)
    nodes = manifests()["StatefulSet", "mysite"]
    pods = [Pod(network, nodes["template"]["spec"], n) for n in range(nodes["replicas"])]
    names = [f"{pod.machine.address} {pod.name}.{nodes['serviceName']}\n" for pod in pods]
    for pod in pods:
        pod.machine.path("/etc/hosts").write_text("".join(names))
        pod.create()
    return pods


@pytest.mark.cluster
@pytest.mark.slow
def test_kubernetes_recipe_works(network: Network) -> None:
    pods = create_pods(network)
    first, second, third = pods
    await_ready(*pods)
    for container, text in [(first.alerts, "Alerts go to"), (first.backups, "Backups run daily")]:
        service = first.start(container)
        service.wait_for(lambda log=service.log, text=text: text in log.read_text(), text)
        service.stop(TERMINATED)
    back_up_and_restore(network, first.sandbox(first.raftnode))

    expected = ["kept"]
    for pod in reversed(pods):  # Simulate a rolling update.
        pod.delete()
        other = second if pod is first else first
        assert (
            network.request(f"http://{other.machine.address}:8000/", VIA_HTTPS, name=pod.name)[0]
            == 200
        )
        expected = sorted([*expected, pod.name])
        pod.create()
        await_ready(pod)
        assert orders(network, pod.machine) == expected

    third.delete()  # Simulate the loss of a pod together with its volume.
    lose_volume(third.machine)
    third.create()
    await_ready(third)
    assert orders(network, third.machine) == expected

    for service in (*second.running, *third.running):  # Simulate an outage.
        service.kill()
    wait_until(lambda: not first.passes("startupProbe"), "the loss of the leader")
    wait_until(lambda: first.passes("readinessProbe"), "the last pod to stay in the service")
    assert first.passes("livenessProbe")
    assert orders(network, first.machine, "public") == expected
    assert orders(network, first.machine) is None
    assert (
        network.request(f"http://{first.machine.address}:8000/", VIA_HTTPS, name="late")[0] == 503
    )

    # The other two volumes never return.
    first.delete()
    lose_volume(second.machine)
    lose_volume(third.machine)
    for command in GUIDE.commands("raftdjango recover --local"):
        first.run(command)
    joining = {"command": yaml.safe_load(GUIDE.command("[python, manage.py, raftnode"))}
    for pod in pods:
        pod.running = [pod.start(pod.raftnode | joining)]
    await_ready(*pods)
    assert orders(network, third.machine) == expected
    assert place_order(network, third.machine, "recovered") == 200
    first.run("until python manage.py raftctl status --check; do :; done")


def restart_empty(pods: list[Pod]) -> None:
    for pod in pods:
        pod.delete()
        lose_volume(pod.machine)
    for pod in pods:
        pod.create()


@pytest.mark.cluster
@pytest.mark.slow
def test_kubernetes_pods_stop_at_an_unsafe_migration(network: Network) -> None:
    pods = create_pods(network)
    first = pods[0]
    await_ready(first)
    assert place_order(network, first.machine, "kept") == 200
    first.run("raftdjango autobackup --local --timeout 60")

    # Only the backups survive, and the image is newer than they are.
    settings = network.project / "mysite/production.py"
    network.outside.path("/archive/second").mkdir()
    settings.write_text(settings.read_text().replace('"/archive"', '"/archive/second"'))
    add_required_field(network.project)
    restart_empty(pods)
    for reason in ("--run latest", "shop.0002_quantity"):
        (error,) = run_migrations(first, status=1)
        assert reason in error
        first.run(advised_command(error))
    await_ready(first)
    assert orders(network, first.machine) == ["kept"]

    # Start an empty site on purpose.
    network.outside.path("/archive/third").mkdir()
    network.outside.path("/backup/third").mkdir()
    text = settings.read_text().replace("/second", "/third").replace("/backup", "/backup/third")
    settings.write_text(text)
    restart_empty(pods)
    await_ready(first)
    assert orders(network, first.machine) == []

    # A new database must not block the first pod of a rolling update.
    engine = "raftdjango.backends.sqlite3"
    database = {"ENGINE": engine, "NAME": "/srv/mysite/data/extra.sqlite3"}
    settings.write_text(f"{text}DATABASES['extra'] = {database}\n")
    run_migrations(first)  # With Compose, the raftnode may still have the previous settings.
    for pod in reversed(pods):
        pod.delete()
        pod.create()
        run_migrations(pod)
    first.run("python manage.py migrate --guarded --database extra")
