"""Simulated machines for the real orchestration of a deploy, including `remote/activation.py`.

Each host keeps its files in a temporary directory. systemd, the raftnodes and the web servers are
small models. Time is simulated and the machines take turns, so every run is deterministic.
"""

import ast
import base64
import io
import itertools
import json
import shutil
import tarfile
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from copy import deepcopy
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from raftdjango import __version__
from raftdjango.backends.node_client.retirement import skipped_id
from raftdjango.hosting.deploy import (
    console,
    dependencies,
    deployment,
    migration_plan,
    missing_files,
    preflight,
    restarts,
    source,
    ssh,
)
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.deploy.remote import (
    acme,
    activation,
    building,
    bundle,
    caddy_choice,
    caddy_download,
    caddy_package,
    crashes,
    cutover,
    cutover_command,
    durable,
    holding,
    inspection,
    installed,
    lifecycle,
    network,
    pausing,
    ports,
    probes,
    proxy,
    raftnode,
    reconfiguring,
    releases,
    resuming,
    server,
    services,
    standby,
    static,
    survey,
    system,
    visitors,
    watchdog,
    workers,
)
from raftdjango.hosting.deploy.remote.site import Site, ownership_line
from raftdjango.hosting.over_ssh import session
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils import polling
from tests.raftdjango.hosting.deploy.proxy_model import PROXY, SOCKET, STANDBY, Caddy, Network
from tests.raftdjango.hosting.deploy.schema_model import Schema

RAFTNODE = "shop-raftnode.service"
WEB = "shop-web.service"
CELERY = "shop-celery.service"
MEDIA = "/data/media"
UNKNOWN_FINGERPRINT = {"digests": {}, "restart_reason": "What it uses is unknown."}
REAL_CALLS = {
    acme.complete_proxy,
    acme.missing_certificates,
    activation.activate,
    activation.active_release,
    activation.check_started_raftnode,
    activation.must_restart_raftnode,
    activation.runs_release,
    activation.start_raftnode,
    activation.switch_raftnode,
    activation.wait_for_new_raftnode,
    activation.wait_for_raftnode,
    caddy_choice.choose,
    caddy_package.mask_service,
    crashes.check_services,
    cutover.begin,
    cutover.can_hold,
    cutover.finish,
    cutover.get_partial_step,
    cutover.get_restore_point,
    cutover.hold,
    cutover.is_unfinished,
    cutover.recover,
    cutover.resume,
    cutover.set_hold_time,
    cutover_command.catch_up,
    cutover_command.check_code_loads,
    cutover_command.migrate,
    cutover_command.record_skipped,
    cutover_command.reinstate,
    holding.report,
    inspection.get_availability,
    inspection.list_releases,
    installed.find_code,
    installed.find_other_sites,
    installed.find_versions,
    installed.runs_legacy_release,
    installed.web_release,
    lifecycle.get_state,
    lifecycle.keep_stopped,
    lifecycle.pause_applications,
    lifecycle.pause_raftnode,
    lifecycle.restart,
    lifecycle.start_applications,
    lifecycle.start_raftnode,
    lifecycle.wait_for_raftnode,
    pausing.pause_without_waiting,
    pausing.pause_workers,
    pausing.resume_and_wait,
    pausing.resume_workers,
    ports.check_are_free,
    probes.uses_proxy,
    proxy.reload_if_outdated,
    raftnode.examine,
    raftnode.find_doubt,
    raftnode.restart_reason,
    reconfiguring.replace_variables,
    building.current_packages,
    releases.by_importance,
    releases.current_build,
    releases.find_build,
    releases.history,
    releases.read_archive,
    releases.version_of,
    resuming.begin,
    resuming.end,
    resuming.find_outcome,
    resuming.hold,
    static.link_releases,
    survey.get_state,
    survey.is_raftnode_running,
    visitors.is_closed_by_deploy,
    visitors.is_in_maintenance,
    visitors.is_stopped,
    visitors.must_drain,
    visitors.time_in_service_s,
    workers.find_outdated,
    workers.get_statuses,
}
CHANGING_CALLS = {
    "activate",
    "start_raftnode",
    "switch_raftnode",
    "install",
    "finish",
    "manage",
    "migrate_nothing",
    "complete_proxy",
    "begin",
    "hold",
    "end",
    "migrate",
    "resume",
}
IGNORED_CALLS = {
    "build",
    "readmit_and_describe",
    "end_process",
    "lock",
    "open_ports",
    "check_connections",
    "close_ports",
    "create_user",
    "exempt_background_work",
}


class Interrupted(BaseException):
    """The developer has pressed Ctrl-C, or a machine has lost power."""


class PowerLost(BaseException):
    """The current machine has lost power, but the deploy continues."""


def _below_root(name):
    real_path = getattr(Site, name).fget
    return cached_property(lambda site: site.root / real_path(site).relative_to("/"))


@dataclass(frozen=True)
class RootedSite(Site):
    root: Path

    releases = _below_root("releases")
    current_link = _below_root("current_link")
    records = _below_root("records")
    env_file = _below_root("env_file")
    raftnode_env_file = _below_root("raftnode_env_file")
    manage_script = _below_root("manage_script")
    drain_file = _below_root("drain_file")
    switching_file = _below_root("switching_file")
    holding_file = _below_root("holding_file")
    maintenance_file = _below_root("maintenance_file")
    restoring_file = _below_root("restoring_file")
    stopped_file = _below_root("stopped_file")
    return_time_file = _below_root("return_time_file")
    proxy_file = _below_root("proxy_file")
    standby_file = _below_root("standby_file")
    standby_unit_file = _below_root("standby_unit_file")
    certificates = _below_root("certificates")
    static_links = _below_root("static_links")


class Host:
    """A simulated machine, which also implements the interface of `Machine`."""

    def __init__(self, fleet, node, root):
        self.fleet = fleet
        self.node = node
        self.site = RootedSite(**asdict(fleet.config.site(node)), root=root)
        self.unit_directory = root / "units"
        self.enabled = set()
        self.running = {}
        """The project that each running unit was started with."""
        self.environments = {}
        self.proc_files = {}
        """The raftnode's files in /proc."""
        self.starts = []
        self.cluster = None
        self.is_up = True
        self.silent_polls = 0
        """How many of the next status requests get no response."""
        self.failing_path = None
        """A file whose next write fails because the disk is full."""
        self.uploads = set()
        """The names of the files in `MEDIA`."""
        self.caddy = Caddy(self)
        self.started_at = {}
        self.resumers = []
        self.started_units = {}
        self.event_handlers = {}
        self.masked = set()
        self.missing_packages = {"caddy"}
        self.blocked_ports = set()
        self.other_ports = set()
        """The ports of other programs, and of the deploy's temporary listeners."""
        self._upload = b""

    # -- The interface of `Machine` ----------------------------------------------------------------

    def say(self, text):
        self.fleet.dialog.say(f"{self.node}: {text}")

    def check_system(self):
        return True

    def start(self):
        pass

    def close(self):
        self.started_units.clear()
        raftnode._doubts_count.discard(self.site.records)
        while self.resumers:
            self.resumers.pop().communicate()

    @property
    def is_connected(self):
        return self.is_up

    def while_visitors_wait(self):
        return nullcontext()

    def call(self, function, *args, **kwargs):
        self.fleet.enter(self)
        self.fleet.step("call" if function.__name__ in CHANGING_CALLS else "query")
        args = json.loads(json.dumps(args))
        if function.__name__ in IGNORED_CALLS:
            return function is survey.open_ports and RAFTNODE in self.running
        try:
            if function in REAL_CALLS or function in self.fleet.probe_calls:
                return json.loads(json.dumps(function(self.site, *args, **kwargs)))
            if function == cutover_command.call:
                return self.find_occupants(*args)
            return getattr(self, function.__name__)(*args)
        except (system.StepFailed, OSError) as error:
            raise OperationAborted(str(error)) from None
        except PowerLost:
            self.power_off()
            raise OperationAborted("The connection was lost.") from None

    def handle(self, event):
        try:
            self.event_handlers[event]()
        except OperationAborted as error:
            self.fleet.enter(self)
            raise system.StepFailed(str(error)) from None
        self.fleet.enter(self)

    def install_packages(self, packages):
        assert "caddy.service" in self.masked
        self.missing_packages -= set(packages)

    def measure_resources(self, databases):
        return {"memory_bytes": 2**32, "cores": 2, "disks": []}

    def start_listening(self, port):
        self.other_ports.add(port)

    def stop_listening(self):
        self.other_ports.clear()

    # -- Releases ----------------------------------------------------------------------------------

    def upload(self, offset, data):
        self._upload = base64.b64decode(data)

    def unpack(self, release):
        self.site.records.mkdir(parents=True, exist_ok=True)
        releases.archive_path(self.site, release["id"]).write_bytes(self._upload)

    def resolve(self, release, preferred):
        return ""

    def install(self, release, packages):
        (self.site.releases / release["id"]).mkdir(parents=True, exist_ok=True)
        with tarfile.open(fileobj=io.BytesIO(self._upload)) as archive:
            project = json.load(archive.extractfile("project.json")) | {"release": release["id"]}
            settings = ast.parse(archive.extractfile("settings.py").read())
        nodes = ast.literal_eval(settings.body[0].value)
        project["layout"].setdefault("nodes", list(nodes.values()))
        self.fleet.projects[release["id"]] = project
        packages = f"raftdjango=={release['version']}\n"
        return {"packages": packages, "layout": project["layout"], "tools": []}

    def describe(self, release, installation):
        project = self.fleet.projects[release["id"]]
        unit = (
            f"{release['id']}\nWorkingDirectory={self.site.releases / release['id']}\n"
            f"EnvironmentFile={self.site.env_file}\nExecStart=python\n[Install]"
        )
        files = {str(self.unit_directory / name): unit for name in project["units"]}
        for name in set(project["units"]).difference(self.site.units):
            path = str(self.unit_directory / name)
            files[path] = ownership_line("shop", name) + files[path]
        files[str(self.site.env_file)] = release["env_file"]
        files[str(self.site.manage_script)] = release["id"]
        if project["port"]:
            files[str(self.unit_directory / WEB)] += f"\n--bind 0.0.0.0:{project['port']}"
        else:
            files[str(self.unit_directory / WEB)] += f"\nSockets={SOCKET}"
            proxy_units = {PROXY: project["proxy_unit"] + "\n[Install]", SOCKET: "[Socket]"}
            files = {str(self.unit_directory / k): text for k, text in proxy_units.items()} | files
            files[str(self.site.proxy_file)] = self.caddy.generate_config()
        static_root = self.site.releases / release["id"]
        (static_root / f"{project['version']}.css").touch()
        paths = {"static_root": str(static_root), "writable": []}
        return {**installation, "files": files, "paths": paths, "warnings": [], "release": release}

    def layout_of(self, release):
        return self.fleet.projects[release["id"]]["layout"] | self.fleet.layout

    def generate_files(self, release):
        build = self.describe(release, {})
        return build["files"], {"paths": build["paths"]}

    def fingerprint(self, release):
        project = self.fleet.projects[release["id"]]
        if not project["raftnode_code"]:
            return UNKNOWN_FINGERPRINT
        digests = {
            "users.py": project["raftnode_code"],
            "DATABASES": str(project["layout"]["databases"]),
            "NODES": str(project["layout"]["nodes"]),
        }
        return {"digests": digests, "restart_reason": project["raftnode_doubt"]}

    def finish(self, release, build):
        build["fingerprint"] = self.fingerprint(release)
        self.write(self.site.records / f"{release['id']}.json", json.dumps(build))

    def run_checks(self, release):
        self.fleet.checked.append(self.node)
        if self.fleet.fails_checks:
            raise system.StepFailed("SystemCheckError")
        return ""

    def try_release(self, release_id):
        self.fleet.tried.append(self.node)
        project = self.fleet.projects[release_id]
        assert self.fleet.schema.applied >= project["schema"]
        if self.fleet.fails_trial:
            raise system.StepFailed("The web server failed to serve / (HTTP 500).")

    def migrate_nothing(self, release, arguments):
        assert self.fleet.schema.applied >= self.fleet.projects[release["id"]]["schema"]
        return self.manage(release, arguments)

    def manage(self, release, arguments):
        fleet = self.fleet
        if arguments[0] == "migrate":
            alias = arguments[-1].partition("--database=")[2] or "default"
            assert alias in fleet.databases
            fleet.schema.applied = max(
                fleet.schema.applied, fleet.projects[release["id"]]["schema"]
            )
            fleet.schema.applied_on[self.node] = fleet.schema.applied
            fleet.migrated.add((alias, fleet.projects[release["id"]]["version"]))
        else:
            assert arguments[:2] == ["raftctl", "replace"]
            fleet.members.pop(arguments[2])
        return ""

    def preload(self, job):
        assert CELERY not in self.running
        assert not self.site.holding_file.exists()
        self.fleet.schema.preloaded = (self.node, job["id"])

    def find_occupants(self, release_id, action, settings, failure):
        assert action == "occupants"
        if self.fleet.occupants is None:
            raise system.StepFailed("Access denied.")
        return [item for item in self.fleet.occupants if item["setting"] in settings]

    def check_bucket(self, release, timeout_s):
        pass

    def has_applied(self, release_id, indexes):
        return self.fleet.schema.applied_on.get(self.node) == indexes["default"]

    def may_be_retired(self, release_id):
        return any(release_id in key for key in self.fleet.schema.retired)

    def read_layout(self, code, environment):
        return self.fleet.projects[Path(code["directory"]).name]["layout"]

    def is_left_behind(self, old_path, new_location):
        return old_path != MEDIA or bool(self.uploads)

    def import_uploads(self, release, directories):
        if directories:
            assert directories == {"default": MEDIA}
            assert self.can_write("files")
            self.fleet.imported |= self.uploads

    def read_env_file(self):
        return system.read_text(self.site.env_file)

    def get_statuses(self, release=None):
        script = self.site.manage_script
        return self.get_release_statuses({"id": script.read_text()} if script.exists() else release)

    def get_release_statuses(self, release):
        fleet = self.fleet
        if self.silent_polls or RAFTNODE not in self.running:
            self.silent_polls = max(0, self.silent_polls - 1)
            return {}
        state = "healthy" if fleet.has_majority() else "read-only"
        health = {"state": state, "summary": f"The cluster is {state}.", "problems": fleet.problems}
        return {
            alias: {
                "cluster_id": self.cluster if alias in fleet.databases else None,
                "members": fleet.member_states(alias) if self.cluster else [],
                "health": health,
            }
            for alias in fleet.projects[release["id"]]["databases"]
        }

    # -- The operating system ----------------------------------------------------------------------

    def write(self, path, text):
        if path == self.failing_path:
            self.failing_path = None
            raise OSError("No space left on device")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        self.fleet.step("change")

    def run(self, command):
        output = ""
        match command:
            case ["systemctl", "show", _, _, names, unit]:
                output = "\n".join(self._properties(unit)[name] for name in names.split(","))
            case ["systemctl", "is-enabled" | "is-active" as query, *units]:
                output = self._states(query, units)
            case ["dpkg-query", *_, package]:
                output = "" if package in self.missing_packages else "installed"
            case [program, "version"]:
                output = program.read_text() if program.exists() else "2.6.2"
            case ["systemctl", action, unit] if unit == STANDBY:
                self.caddy.has_standby = action == "start"
            case ["sh", "-c", _]:
                pass
            case ["journalctl", *_]:
                output = self.caddy.log
            case _:
                self._change(command)
        return CompletedProcess(command, 0, output, "")

    def _change(self, command):
        match command:
            case ["systemctl", "reload", _]:
                self.caddy.load()
                self.fleet.step("change")
            case ["systemctl", "mask", unit]:
                self.unit_directory.mkdir(parents=True, exist_ok=True)
                self.masked.add(unit)
            case ["systemctl", "start", unit] if unit in self.enabled:
                self._enable([unit])
            case ["systemctl", "enable", "--now", "--no-reload", *units] | [
                "systemctl",
                "enable",
                "--now",
                *units,
            ]:
                self._enable(units)
            case ["systemctl", "disable", "--no-reload", *units]:
                self.enabled.difference_update(units)
                self.fleet.step("change")
            case ["systemctl", "disable", "--now", *units]:
                self.enabled.difference_update(units)
                self.run(["systemctl", "stop", *units])
            case ["systemctl", "stop", *units] | ["systemctl", "kill", _, *units]:
                self._stop(units)
            case _:
                assert command[0] == "sync" or command == ["systemctl", "daemon-reload"]

    def _is_active(self, unit):
        return bool(self.caddy.loaded) if unit == PROXY else unit in self.running

    def _states(self, query, units):
        name = "ActiveState" if query == "is-active" else "UnitFileState"
        return "\n".join(self._properties(unit)[name] for unit in units)

    def _properties(self, unit):
        return {
            "ActiveState": "active" if self._is_active(unit) else "inactive",
            "UnitFileState": "enabled" if unit in self.enabled else "disabled",
            "LoadState": "loaded" if unit in self.enabled else "not-found",
            "KillSignal": "15",
            "MainPID": str(int(self._is_active(unit))),
            "InvocationID": str(self.starts.count(unit)),
        }

    def _enable(self, units):
        for unit in units:
            if unit not in self.enabled or not self._is_active(unit):
                self.enabled.add(unit)
                self._start_unit(unit)
                self.fleet.step("change")

    def _stop(self, units):
        for unit in units:
            self.running.pop(unit, None)
        if PROXY in units:
            self.caddy.stop()
        if SOCKET in units:
            assert not self.caddy.loaded
        self.fleet.step("change")

    def _start_unit(self, unit):
        if self._is_active(unit) or unit == self.site.cutover_unit:
            return
        self.starts.append(unit)
        self.started_at[unit] = self.fleet.now
        if unit == PROXY:
            self.caddy.load()
        else:
            text = (self.unit_directory / unit).read_text()
            text = text.removeprefix(ownership_line("shop", unit))
            project = self.fleet.projects[text.split()[0]]
            env_file = Path(text.partition("EnvironmentFile=")[2].splitlines()[0])
            self.environments[unit] = env_file.read_text()
            if unit == RAFTNODE:
                variables = parse_env_file(self.environments[unit], "")
                self.proc_files["environ"] = "\0".join(map("=".join, variables.items()))
            if project["crashes"] != unit:
                self.running[unit] = project

    def resume_later(self, units):
        def resume():
            for unit in units:
                if self.is_up and unit in self.enabled:
                    self._start_unit(unit)
                elif unit.startswith("/"):
                    Path(unit).unlink(missing_ok=True)

        units = list(units)
        self.resumers.append(SimpleNamespace(communicate=resume, kill=units.clear))

    def power_off(self):
        self.resumers.clear()
        self.is_up = False
        self.running.clear()
        self.caddy.stop()
        self.caddy.has_standby = False
        shutil.rmtree(self.site.root / "run", ignore_errors=True)

    def boot(self):
        self.is_up = True
        for unit in sorted(self.enabled):
            self._start_unit(unit)
        self.fleet.settle()

    def run_watchdog(self):
        if self.is_up and self.site.cutover_unit in self.enabled:
            self.fleet.enter(self)
            cutover.recover_unattended(self.site)

    # -- The services ------------------------------------------------------------------------------

    def raftnode_problem(self):
        is_ready = self in self.fleet.running_members() and self.fleet.has_majority()
        return None if is_ready else "not ready"

    def can_write(self, alias):
        hosts = self.fleet.hosts_with(alias)
        has_majority = len(hosts) > len(self.fleet.members) // 2
        return self in hosts and has_majority and alias in self.fleet.databases

    def web_status(self):
        if WEB not in self.running:
            return probes.NO_RESPONSE
        if self not in self.fleet.running_members():
            return "unavailable"
        if self.running[WEB]["release"] in self.fleet.schema.retired:
            return "retired"
        if self.site.drain_file.exists():
            return "draining"
        if skipped_id(self.node, self.running[WEB]["release"]) in self.fleet.schema.retired:
            return "outdated"
        return "ok" if self.fleet.has_majority() else "read_only"

    def web_port(self):
        return self.running.get(WEB, {}).get("port")

    def open_ports(self):
        return {self.web_port(), *self.caddy.ports.values(), *self.other_ports}

    def passes_health_check(self):
        markers = [self.site.switching_file, self.site.holding_file]
        if self.caddy.is_listening and any(marker.exists() for marker in markers):
            return True
        return bool(self.caddy.is_listening or self.web_port()) and self.web_status() == "ok"

    def versions(self):
        return {unit: project["version"] for unit, project in self.running.items()}


class Fleet:
    """The machines of one site, and the developer's computer."""

    def __init__(self, directory, monkeypatch, size):
        self.directory = directory
        self.config = Config(
            name="shop",
            nodes={},
            acme_url="https://acme.invalid/directory",
            caddy="system",  # The default would download Caddy.
        )
        self.network = Network(self)
        self.proxy_unit = f"[Service]\nExecStart={directory}/caddy run"
        self.hosts = {}
        self.current = None
        self.dialog = Dialog()
        self.projects = {}
        self.project = {}
        self.clusters_formed = 0
        self.members = {}
        self.databases = set()
        self.new_database_delay_s = 0
        self.migrated = set()
        self.schema = Schema(self)
        self.imported = set()
        self.layout = {}
        """The parts of the next release's layout that differ from the defaults."""
        self.raftnode_code = None
        """The code that the next release's raftnode uses. With None, each release restarts it."""
        self.raftnode_doubt = None
        self.fails_checks = self.fails_trial = False
        self.checked = []
        """The nodes that have run the system checks."""
        self.tried = []
        """The nodes that have tried a release before the switch."""
        self.problems = []
        self.occupants = []
        """The other clusters in the archive and the backups. None if those cannot be read."""
        self.reported_versions = {}
        self.now = 0
        self.on_step = lambda kind: None
        self._majority_since = {}
        self._hosts_created = 0
        self._patch(monkeypatch)
        for number in range(1, size + 1):
            self.add_host(f"n{number}")

    def add_host(self, node, url=None):
        """Create an empty machine for a node, replacing any existing machine."""
        self.config.nodes[node] = url or f"https://{node}.invalid:7001"
        self._hosts_created += 1
        self.hosts[node] = Host(self, node, self.directory / str(self._hosts_created))
        self.configure()

    def configure(self, **settings):
        self.config = replace(self.config, **settings)
        for node, host in self.hosts.items():
            host.site = RootedSite(**asdict(self.config.site(node)), root=host.site.root)

    def settings_text(self):
        return f"NODES = {self.config.nodes}\n"

    def use_domains(self, *domains, **settings):
        """Set `DOMAINS`, and create a DNS record for each machine."""
        self.configure(domains=list(domains), **settings)
        for domain in domains:
            self.network.records[domain] = list(self.network.public_addresses)[: len(self.hosts)]

    def deploy(
        self, version, *, schema=0, crashes="", page=200, units=(RAFTNODE, WEB, CELERY), **request
    ):
        layout = {
            "groups": {alias: alias for alias in self.config.migrate},
            "databases": {alias: f"/data/{alias}" for alias in self.config.migrate},
            "storages": {"default": MEDIA},
            "others": {
                "RAFTDJANGO['DATA_DIR']": "/data/raft",
                "RAFTDJANGO['ARCHIVE']": "remote:bucket/archive",
            },
        }
        self.project = {
            "layout": layout | self.layout,
            "version": version,
            "raftnode_code": self.raftnode_code,
            "raftnode_doubt": self.raftnode_doubt,
            "schema": schema,
            "crashes": crashes,
            "page": page,
            "units": units,
            "port": self.config.port if self.config.web else None,
            "proxy_unit": self.proxy_unit,
            "databases": list(self.config.migrate),
        }
        request.setdefault("machines_and_code", not request.get("machines_only"))
        return deployment.deploy(deployment.DeployRequest(**request), self.dialog)

    def assert_runs(self, version, units=(RAFTNODE, WEB, CELERY)):
        assert self.clusters_formed == 1
        assert self.members == self.config.nodes
        assert {(alias, version) for alias in self.config.migrate} <= self.migrated
        for host in self.hosts.values():
            versions = host.versions()
            if self.raftnode_code and host.running[RAFTNODE]["raftnode_code"] == self.raftnode_code:
                unit = (host.unit_directory / RAFTNODE).read_text()
                versions[RAFTNODE] = self.projects[unit.split()[0]]["version"]
            assert versions == dict.fromkeys(units, version)
            assert host.enabled - {PROXY} == set(units)
            assert (
                (PROXY in host.enabled) == host.site.proxy_file.exists() == bool(host.caddy.loaded)
            )
            assert host.passes_health_check()
            assert not host.caddy.has_standby
            assert not host.site.switching_file.exists()
            assert not host.site.maintenance_file.exists()
            assert not host.site.raftnode_env_file.exists()
            assert host.web_status() == "ok"
        secrets = {
            host.site.env_file.read_text().replace(f"={host.node}\n", "")
            for host in self.hosts.values()
        }
        assert len(secrets) == 1

    def assert_deployed(self, version):
        """Like `assert_runs()`, but the proxies must also match the current settings."""
        self.assert_runs(version)
        for host in self.hosts.values():
            assert host.caddy.loaded == (None if self.config.web else host.caddy.generate_config())

    def require_availability(self):
        """From now on, assert at every step that the site can write and serves visitors."""
        self.on_step = lambda kind: self.assert_available()

    def assert_available(self):
        assert self.has_majority()
        serving = [host for host in self.hosts.values() if host.web_status() == "ok"]
        assert any(host.passes_health_check() for host in serving)
        for host in serving:
            for alias in host.running[WEB]["databases"]:
                assert (alias, host.running[WEB]["version"]) in self.migrated
                assert host.can_write(alias)

    # -- The cluster -------------------------------------------------------------------------------

    def running_members(self):
        return [host for host in self.hosts.values() if host.cluster and RAFTNODE in host.running]

    def hosts_with(self, alias):
        hosts = self.running_members()
        return [host for host in hosts if alias in host.running[RAFTNODE]["databases"]]

    def member_states(self, alias):
        up = {host.node for host in self.hosts_with(alias)}
        return [
            {
                "id": node,
                "address": url,
                "voter": True,
                "state": "up" if node in up else "down",
                "versions": {"raftdjango": self.reported_versions.get(node, __version__)},
            }
            for node, url in self.members.items()
        ]

    def has_majority(self):
        return len(self.running_members()) > len(self.members) // 2

    def settle(self):
        """Let empty raftnodes join the cluster, or form a new cluster if no member is reachable."""
        running = [host for host in self.hosts.values() if RAFTNODE in host.running]
        empty = [host for host in running if not host.cluster]
        if not self.running_members() and len(empty) > len(self.config.nodes) // 2:
            self.clusters_formed += 1
            self.members = dict(self.config.nodes)
            self.databases = set(empty[0].running[RAFTNODE]["databases"])
            for host in empty:
                host.cluster = f"cluster {self.clusters_formed}"
        for host in empty:
            url = host.site.node_url
            if self.has_majority() and self.members.setdefault(host.node, url) == url:
                host.cluster = f"cluster {self.clusters_formed}"
        for alias in self.config.migrate:
            count = sum(alias in host.running[RAFTNODE]["databases"] for host in running)
            if count > len(self.config.nodes) // 2:
                since = self._majority_since.setdefault(alias, self.now)
                if self.now >= since + self.new_database_delay_s:
                    self.databases.add(alias)

    def step(self, kind):
        self.settle()
        self.on_step(kind)

    # -- The replacements for the outside world ----------------------------------------------------

    def enter(self, host):
        self.current = host
        pausing._resumers = host.resumers
        services.started_units = host.started_units
        for module in (
            activation,
            caddy_choice,
            caddy_package,
            installed,
            services,
            survey,
            watchdog,
        ):
            module.UNIT_DIRECTORY = host.unit_directory

    def _sleep(self, seconds):
        self.now += max(seconds, 1)
        self.settle()

    def _connect(self, destination, **options):
        for node, host in self.hosts.items():
            if self.config.ssh_destination(node) == destination and host.is_up:
                return host
        raise OperationAborted("The SSH login failed.")

    def _write_archive(self, checkout, paths, archive):
        files = {"project.json": json.dumps(self.project), "settings.py": self.settings_text()}
        with tarfile.open(archive, "w") as packed:
            for name, text in files.items():
                entry = tarfile.TarInfo(name)
                entry.size = len(text)
                packed.addfile(entry, io.BytesIO(text.encode()))
        return json.dumps([self.project, self.config.nodes, self.config.domains, self.config.ports])

    def _sync_directory(self, directory):
        # `systemctl` already counts as a step.
        if directory != self.current.unit_directory:
            self.step("change")

    def _get(self, url, path, headers):
        caddy = self.current.caddy
        return caddy.get(path) if probes.address_of(url)[1] in caddy.ports.values() else None

    def _web_status(self, site):
        is_reachable = self.current.web_port() in {None, probes.installed_web_port(site)}
        return self.current.web_status() if is_reachable else probes.NO_RESPONSE

    def _has_data(self, site):
        return bool(self.current.cluster)

    def _progress(self, text):
        self.current.say(text)

    def _patch(self, monkeypatch):
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.production")

        def run(command, **options):
            return self.current.run(command)

        def write_text(path, text, **options):
            self.current.write(path, text)

        def running_release(site, unit):
            return self.current.running.get(unit, {}).get("release")

        def get_page(site, path, headers=None, web_socket=None):
            project = self.current.running.get(WEB)
            return project and probes.Response(project["page"], b"")

        def connection_error(url):
            return None if RAFTNODE in self.current.running else "Connection refused"

        def raftnode_problem(site):
            return self.current.raftnode_problem()

        def import_uploads(site, release, directories):
            self.current.import_uploads(release, directories)

        self.probe_calls = {
            self._has_data,
            raftnode_problem,
            probes.is_serving,
            self.network.resolve,
            self.network.contact,
        }
        clock = SimpleNamespace(monotonic=lambda: self.now, time_ns=lambda: 0, sleep=self._sleep)
        checkout = SimpleNamespace(
            root=Path(), project_directory=Path(), describe=lambda: "code", uncommitted_files=list
        )
        replacements = {
            # Without `subprocess`, no path through the code can run a program on this computer.
            system: {"subprocess": None},
            durable: {"write_text": write_text, "sync_directory": self._sync_directory, "run": run},
            acme: {"try_run": run, "progress": self._progress, "time": clock},
            caddy_choice: {"try_run": run, "UNIT_DIRECTORY": None},
            # Without a URL, no test can download the official release.
            caddy_download: {"URL": "", "progress": self._progress},
            standby: {
                "run": run,
                "try_run": run,
                "time": clock,
                "progress": self._progress,
                "_steer": lambda site, address, position: None,
                "_is_in_use": lambda address: address[1] in self.current.caddy.ports.values(),
            },
            caddy_package: {
                "run": run,
                "PROGRAM": self.directory / "caddy",
                "PACKAGE_MASK_RECORD": self.directory / "mask",
                "UNIT_DIRECTORY": None,
            },
            network: {"resolve": self.network.resolve, "contact": self.network.contact},
            pausing: {
                "progress": self._progress,
                "_resume_later": lambda units: self.current.resume_later(units),
                "_resumers": None,
            },
            server: dict.fromkeys(
                ["notify", "notify_and_wait"], lambda event: self.current.handle(event)
            ),
            lifecycle: {
                "try_run": run,
                "progress": self._progress,
                "time": clock,
                "has_data": self._has_data,
            },
            ports: {"_bind": self.network.bind},
            proxy: {"run": run, "validate": lambda site, files: None, "progress": self._progress},
            visitors: {"try_run": run, "progress": self._progress, "time": clock},
            workers: {"run": run, "try_run": run, "progress": self._progress, "time": clock},
            services: {
                "run": run,
                "try_run": run,
                "running_release": running_release,
                "process_exists": lambda pid: False,
                "started_units": {},
                "uptime_s": lambda unit: self.now - self.current.started_at[unit],
                "progress": self._progress,
                "time": clock,
                "UNIT_DIRECTORY": None,
            },
            activation: {
                "try_run": run,
                "progress": self._progress,
                "time": clock,
                "UNIT_DIRECTORY": None,
            },
            survey: {"try_run": run, "UNIT_DIRECTORY": None},
            probes: {
                "connection_error": connection_error,
                "raftnode_problem": raftnode_problem,
                "web_status": self._web_status,
                "_get": self._get,
                "get_page": get_page,
            },
            restarts: {"time": clock},
            polling: {"time": clock},
            raftnode: {
                "time": clock,
                "_findings": {},
                "_doubts_count": set(),
                "_read_process_file": lambda site, name: self.current.proc_files.get(name, ""),
            },
            holding: {
                "time": clock,
                "until_a_peer_serves": lambda site: nullcontext(),  # It would start a thread.
                "_began_at": {},
                "_ended_at": {},
            },
            bundle: {"pack": lambda script: b""},
            cutover: {"progress": self._progress},
            cutover_command: {"call": self.schema.call, "progress": self._progress},
            migration_plan: {"make_plan": self.schema.make_plan},
            watchdog: {"run": run, "UNIT_DIRECTORY": None},
            installed: {"UNIT_DIRECTORY": None},
            resuming: {"progress": self._progress},
            reconfiguring: {"progress": self._progress},
            releases: {
                "import_uploads": import_uploads,
            },
            building: {
                "generate_files": lambda site, release: self.current.generate_files(release),
                "log_directories": lambda layout: [],
                "read_fingerprint": lambda site, release, name: self.current.fingerprint(release),
            },
            console: {"start_threads": _run_in_turn},
            ssh: {"Connection": self._connect},
            preflight: {"Machine": lambda site, host, say: host},
            session: {"Machine": lambda site, host, say: host},
            dependencies: {"read": lambda *args: {"tested_versions": {}}},
            missing_files: {"find": lambda *args: []},
            source: {
                "find_checkout": lambda: checkout,
                "list_files": lambda checkout, **options: [],
                "write_archive": self._write_archive,
            },
            deployment: {
                "read_config": lambda: self.config,
                "has_static_files": lambda: False,
                "check_data_paths": lambda name, root: None,
            },
        }
        for module, attributes in replacements.items():
            for name, value in attributes.items():
                monkeypatch.setattr(module, name, value)


class SavedFleet:
    """The state of a fleet, which takes less time to restore than to reach again by deploying."""

    def __init__(self, fleet):
        self._fleet = fleet
        self._files = fleet.directory.with_suffix(".saved")
        fleet.directory.mkdir(exist_ok=True)
        shutil.copytree(fleet.directory, self._files, symlinks=True)

    def restore(self, monkeypatch):
        """Return a copy of the fleet. It takes over the directory, whose path is in its files."""
        fleet = deepcopy(self._fleet)
        shutil.rmtree(fleet.directory)
        shutil.copytree(self._files, fleet.directory, symlinks=True)
        fleet._patch(monkeypatch)
        return fleet


def _run_in_turn(function, items):
    futures = []
    for item in items:
        future = Future()
        try:
            future.set_result(function(item))
        except OperationAborted as error:
            future.set_exception(error)
        futures.append(future)
    return futures


def rejection(fleet, **request):
    """Return the error of a deploy that must not change anything."""
    kinds = set()
    fleet.on_step = kinds.add
    with pytest.raises(OperationAborted) as raised:
        fleet.deploy(3, **request)
    assert kinds == {"query"}
    return str(raised.value)


def starts(fleet):
    return {node: list(host.starts) for node, host in fleet.hosts.items()}


def deploy_until(fleet, kind, count, *, is_available, **project):
    """Deploy, and stop at the given step. Return whether the deploy had that many steps.

    Ctrl-C takes effect between the calls that change a machine. A power failure can follow any
    single change.
    """
    steps = itertools.count()

    def on_step(step_kind):
        if is_available:
            fleet.assert_available()
        if step_kind == kind and next(steps) == count:
            raise Interrupted

    fleet.on_step = on_step
    try:
        with suppress(OperationAborted):
            fleet.deploy(**project)
    except Interrupted:
        if kind == "change":
            fleet.current.power_off()
            fleet.current.boot()
        return True
    finally:
        fleet.on_step = lambda kind: None
    return False
