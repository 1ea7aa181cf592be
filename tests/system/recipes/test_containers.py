"""The files in docs/guides/containers.md match their schemas, and their commands work."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.recipes.machines import Machine, Network, Sandbox, Service
from tests.system.recipes.page import Page
from tests.system.recipes.project import await_archived, write_project

VIA_HTTPS = "X-Forwarded-Proto: https"
"""The header that a load balancer adds after it has terminated TLS."""
SECRET = "what-the-nodes-of-the-tests-sign-with"


def manifests(page: Page) -> dict[tuple[str, str], Any]:
    """Return the `spec` of each Kubernetes object, by its kind and name."""
    found = yaml.safe_load_all(page.take("# mysite.yaml"))
    return {
        (manifest["kind"], manifest["metadata"]["name"]): manifest["spec"] for manifest in found
    }


@pytest.mark.parametrize(
    ("name", "validator"),
    [
        ("compose.yaml", "check-jsonschema --builtin-schema vendor.compose-spec"),
        ("mysite.yaml", "kubernetes-validate --strict -k 1.29"),
    ],
)
def test_container_files_match_their_schemas(tmp_path: Path, name: str, validator: str) -> None:
    (tmp_path / name).write_text(Page("guides/containers.md").take(f"# {name}"))
    program, *options = validator.split()
    command = [Path(sys.executable).with_name(program), *options, tmp_path / name]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def test_manifests_have_the_settings_that_kubernetes_requires() -> None:
    found = manifests(Page("guides/containers.md"))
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
    (web,) = pod["containers"]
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


def test_every_code_block_of_the_page_is_tested() -> None:
    page = Page("guides/containers.md")
    for mark in (
        "# compose.yaml",
        "# mysite.env",
        "configure_production",
        '"LISTEN"',
        "# mysite.yaml",
    ):
        page.take(mark)
    assert not page.untaken, "the page has a block that the tests below do not run"


def orders(network: Network, machine: Machine) -> list[str] | None:
    status, body = network.request(f"http://{machine.address}:8000/", VIA_HTTPS)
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
    first.run(Page("guides/containers.md").command("python manage.py raftctl backup /"), sandbox)
    await_archived("kept", first, lambda line: first.run(line, sandbox))
    first.run("python manage.py raftctl backup - > /tmp/backup", sandbox)
    assert network.request(f"http://{second.address}:8000/", VIA_HTTPS, name="undone")[0] == 200
    first.run("python manage.py raftctl restore --yes --timeout 60 /tmp/backup", sandbox)
    wait_until(lambda: all(orders(network, m) == ["kept"] for m in network.machines), "the backup")


class Compose:
    """Simulates Docker Compose running the Compose file on one machine."""

    def __init__(self, page: Page, machine: Machine, node: str) -> None:
        self.machine = machine
        self.services = yaml.safe_load(page.take("# compose.yaml"))["services"]
        text = page.take("# mysite.env").replace("=n1", f"={node}").replace("...", SECRET)
        self._env_files = {"mysite.env": dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))}

    def sandbox(self, name: str) -> Sandbox:
        service = self.services[name]
        assert (service["read_only"], service["network_mode"]) == (True, "host")
        volumes = [volume.split(":")[1] for volume in service["volumes"]]
        user = int(service["user"].split(":")[0])
        variables = self._env_files[service["env_file"]] | service["environment"]
        return Sandbox(variables, volumes + service["tmpfs"], user)

    def up(self, name: str) -> Service:
        return self.machine.start(self.services[name]["command"], self.sandbox(name))

    def is_healthy(self) -> bool:
        _, line = self.services["raftnode"]["healthcheck"]["test"]
        check = self.machine.start(["sh", "-c", line], self.sandbox("raftnode"))
        return check.process.wait(TIMEOUT_S) == 0


@pytest.mark.cluster
@pytest.mark.slow
def test_compose_recipe_works(network: Network) -> None:
    page = Page("guides/containers.md")
    write_project(network.project, page.take("configure_production"))
    share_directories(network)
    hosts = [Compose(page, machine, f"n{n}") for n, machine in enumerate(network.machines, 1)]
    first = hosts[0]
    raftnodes = [host.up("raftnode") for host in hosts]
    for host, raftnode in zip(hosts, raftnodes, strict=True):
        raftnode.wait_for(host.is_healthy, "a healthy raftnode")
    migrate = page.command("docker compose run --rm web ").partition(" web ")[2]
    first.machine.run(migrate, first.sandbox("web"))
    webs = [host.up("web") for host in hosts]
    for host, web in zip(hosts, webs, strict=True):
        web.wait_for(lambda host=host: orders(network, host.machine) == [], "the site")
    back_up_and_restore(network, first.sandbox("web"))

    # Stop all machines, and restart only one of them.
    for service in (*webs, *raftnodes):
        assert not re.search("Traceback|ERROR", service.stop()), service.log.read_text()
    raftnode = first.up("raftnode")
    web = first.up("web")
    reads = f"http://{first.machine.address}:7001/raft/v1/health/reads"
    raftnode.wait_for(lambda: network.request(reads)[0] == 200, "the raftnode")
    web.wait_for(lambda: orders(network, first.machine) == ["kept"], "the site")
    assert not first.is_healthy()


class Pod:
    """Simulates a kubelet running the pod's template on one machine."""

    def __init__(self, network: Network, spec: dict[str, Any], number: int) -> None:
        self.network = network
        self.spec = spec
        self.name = f"mysite-{number}"
        self.machine = network.machines[number]
        self.raftnode, self.migrate = spec["initContainers"]
        (self.web,) = spec["containers"]
        self.running: list[Service] = []

    def sandbox(self, container: dict[str, Any]) -> Sandbox:
        assert container["securityContext"]["readOnlyRootFilesystem"]
        sources = [
            ({"fieldRef": {"fieldPath": "metadata.name"}}, self.name),
            ({"secretKeyRef": {"name": "mysite", "key": "RAFTDJANGO_SECRET"}}, SECRET),
            ({"secretKeyRef": {"name": "mysite", "key": "SECRET_KEY"}}, "the key of Django"),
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


def await_ready(*pods: Pod) -> None:
    """Start the remaining containers of these pods at the point when a kubelet would."""
    for pod in pods:
        pod.running[0].wait_for(lambda pod=pod: pod.passes("startupProbe"), "the startup probe")
    for migrate in [pod.start(pod.migrate) for pod in pods]:
        migrate.finish()
    for pod in pods:
        pod.running.append(pod.start(pod.web))
    for pod in pods:
        pod.running[1].wait_for(
            lambda pod=pod: (
                orders(pod.network, pod.machine) is not None and pod.passes("readinessProbe")
            ),
            "a ready pod",
        )


@pytest.mark.cluster
@pytest.mark.slow
def test_kubernetes_recipe_works(network: Network) -> None:
    page = Page("guides/containers.md")
    settings = page.take("configure_production") + page.take('"LISTEN"')
    write_project(network.project, settings)
    share_directories(network)
    nodes = manifests(page)["StatefulSet", "mysite"]
    pods = [Pod(network, nodes["template"]["spec"], n) for n in range(nodes["replicas"])]
    first, second, third = pods
    names = [f"{pod.machine.address} {pod.name}.{nodes['serviceName']}\n" for pod in pods]
    for pod in pods:
        pod.machine.path("/etc/hosts").write_text("".join(names))
        pod.create()
    await_ready(*pods)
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
    shutil.rmtree(volume := third.machine.path("/srv/mysite/data"))
    volume.mkdir()
    third.create()
    await_ready(third)
    assert orders(network, third.machine) == expected

    for service in (*second.running, *third.running):  # Simulate an outage.
        service.kill()
    wait_until(lambda: not first.passes("startupProbe"), "the loss of the leader")
    wait_until(lambda: first.passes("readinessProbe"), "the last pod to stay in the service")
    assert first.passes("livenessProbe")
    assert orders(network, first.machine) == expected
    assert (
        network.request(f"http://{first.machine.address}:8000/", VIA_HTTPS, name="late")[0] == 503
    )
