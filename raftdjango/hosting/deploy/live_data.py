"""Compare where the installed code and a new release store data, and decide what follows.

A release that looks for its data in a new location would start without errors, but with an empty
database or without the uploads. So the deploy stops, with three exceptions: the old location is
empty, the deploy can import the files, or the operator has passed `--leave-behind`.

The settings are evaluated on each machine, because paths may depend on environment variables. The
raftnode and the web server are examined separately, because they can run different releases after
a deploy that failed or was interrupted.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.environment import parse_env_file
from raftdjango.hosting.deploy.remote import installed
from raftdjango.hosting.deploy.remote.layout import DATA_DIR, HUEY, REPLICATED_PREFIX
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.installed import Code
    from raftdjango.hosting.deploy.remote.layout import Layout

_MOVE_ADVICE = (
    "The site was not changed. If you call configure_production(), pass the current directory as "
    "data_dir, or assign the current values after the call. To move the data instead, see "
    f"'{help_command('ref/hosting/move-data')}'."
)


@dataclass
class DataChanges:
    """What a release changes about the data on one machine."""

    added: list[str] = field(default_factory=list)
    """The aliases of the release's databases that the installed raftnode does not serve."""
    removed: list[str] = field(default_factory=list)
    """The aliases of the installed web server's databases that the release does not have."""
    obsolete: list[str] = field(default_factory=list)
    """The aliases of the installed raftnode's databases that the release does not have."""
    imports: dict[str, str] = field(default_factory=dict)
    """The directories to import into a `ReplicatedStorage`, by the alias of the storage."""
    unchanged: set[str] = field(default_factory=set)
    """The settings that name the same location as in the installed web server."""
    new_locations: set[str] = field(default_factory=set)
    """The settings that name a location that no installed service uses."""


def check_site_name(machine: Machine) -> None:
    """Raise `OperationAborted` if a seemingly new machine has this site under another name."""
    for name, code in machine.call(installed.find_other_sites).items():
        try:
            nodes = _layout_of(machine, code)["nodes"]
        except OperationAborted:
            continue  # A broken site must not prevent the deploy of another site.
        if machine.site.node_url in nodes:
            raise OperationAborted(
                f"The raftnode at {machine.site.node_url} belongs to the site {name!r}. A site "
                f"cannot be renamed, because {machine.site.name!r} would start without its data "
                f"and secrets. Set DEPLOY['NAME'], or the name in configure_production(), to "
                f"{name!r}. If this is a second site, use other ports in NODES, DEPLOY['PORT'] "
                "and DEPLOY['PROXY_PORT']."
            )


def compare(machine: Machine, new: Layout, left_behind: Collection[str]) -> DataChanges:
    """Return what a release changes. Raise `OperationAborted` if it would lose access to data."""
    return _Comparison(machine, new, left_behind).run()


def _layout_of(machine: Machine, code: Code) -> Layout:
    if code["layout"]:
        return code["layout"]
    environment = parse_env_file(code["env_file"], str(machine.site.env_file))
    return machine.call(installed.read_layout, code, environment)


def _databases_only_in(layout: Layout, other: Layout) -> list[str]:
    other_groups = other["groups"].values()
    return [alias for alias, group in layout["groups"].items() if group not in other_groups]


def _locations(layout: Layout) -> dict[str, str]:
    """Return all locations by the name of their setting."""
    databases = {f"DATABASES[{key!r}]['NAME']": path for key, path in layout["databases"].items()}
    storages = {f"STORAGES[{key!r}]": location for key, location in layout["storages"].items()}
    return databases | layout["others"] | storages


class _Comparison:
    """Compares a new release with the code that is installed on one machine."""

    def __init__(self, machine: Machine, new: Layout, left_behind: Collection[str]) -> None:
        self._machine = machine
        self._new = new
        self._left_behind = {location.rstrip("/") for location in left_behind}
        self._problems: dict[str, str] = {}
        """One message for each old location, which several settings may share."""

    def run(self) -> DataChanges:
        changes = DataChanges()
        if raftnode := self._installed_layout(self._machine.site.raftnode_unit):
            self._check_replicated_databases(raftnode)
            changes.added = _databases_only_in(self._new, raftnode)
            changes.obsolete = _databases_only_in(raftnode, self._new)
        if web := self._installed_layout(self._machine.site.web_unit):
            changes.removed = _databases_only_in(web, self._new)
            changes.unchanged = set(dict(web["others"].items() & self._new["others"].items()))
            changes.imports = dict(self._find_imports(web))
            self._check_other_locations(web, changes.imports)
        in_use = {item for old in (raftnode, web) if old for item in old["others"].items()}
        changes.new_locations = set(dict(self._new["others"].items() - in_use))
        if self._problems:
            raise OperationAborted("\n".join([*self._problems.values(), _MOVE_ADVICE]))
        if web:
            self._check_huey_queue(web["others"].get(HUEY, ""), self._new["others"].get(HUEY, ""))
        return changes

    def _installed_layout(self, unit: str) -> Layout | None:
        code = self._machine.call(installed.find_code, unit)
        if code is None:
            return None
        recorded = code["layout"]
        if recorded and HUEY in self._new["others"] and HUEY not in recorded["others"]:
            code["layout"] = None  # Release 0.9 did not record the queue, so load its settings.
        try:
            return _layout_of(self._machine, code)
        except OperationAborted as error:
            if code["directory"] in self._left_behind:
                return None
            raise OperationAborted(
                f"{error}\nWithout these settings, the deploy cannot tell where the site's data "
                "is. If the new release has the same databases and paths, deploy with "
                f"--leave-behind {shlex.quote(code['directory'])}"
            ) from None

    def _is_left_behind(self, old: str, new: str) -> bool:
        if not old or old == new:
            return False
        return not old.startswith("/") or self._machine.call(installed.is_left_behind, old, new)

    def _check_replicated_databases(self, old: Layout) -> None:
        """Check the locations that a raftnode cannot do without, even if the operator agrees."""
        new = self._new
        for old_alias, group in old["groups"].items():
            path = old["databases"][old_alias]
            for alias, new_path in new["databases"].items():
                new_group = new["groups"].get(alias)
                if new_group == group:
                    self._check(f"DATABASES[{alias!r}]['NAME']", path, new_path)
                elif new_path == path or (new_group and alias == old_alias):
                    self._problems[path] = (
                        f"{path} is replicated by the group {group!r}, which DATABASES[{alias!r}] "
                        "would no longer use. Keep the database's ENGINE and NAME, and set its "
                        f"OPTIONS['raft']['group'] to {group!r}."
                    )
        self._check(DATA_DIR, old["others"].get(DATA_DIR, ""), new["others"].get(DATA_DIR, ""))

    def _find_imports(self, old: Layout) -> Iterator[tuple[str, str]]:
        for alias, location in self._new["storages"].items():
            directory = old["storages"].get(alias, "")
            if not location.startswith(REPLICATED_PREFIX) or not directory.startswith("/"):
                continue
            # Importing the databases themselves could publish them.
            if any(
                PurePosixPath(path).is_relative_to(directory) for path in old["databases"].values()
            ):
                continue
            # An empty directory counts too, because it may receive an upload during the deploy.
            if directory not in self._left_behind:
                yield alias, directory

    def _check_other_locations(self, old: Layout, imports: dict[str, str]) -> None:
        new_locations = _locations(self._new)
        new_locations.pop(HUEY, None)
        for setting, location in _locations(old).items():
            # Removing a setting is deliberate, whereas a derived path can change unnoticed.
            if setting in new_locations and location not in {*self._left_behind, *imports.values()}:
                advice = (
                    " If you have copied the data or no longer need it, deploy with "
                    f"--leave-behind {shlex.quote(location)}"
                )
                self._check(setting, location, new_locations[setting], advice)

    def _check_huey_queue(self, old: str, new: str) -> None:
        """Stop if the queue moves. It cannot stay in a release, so the usual advice would fail."""
        if new and old not in self._left_behind and self._is_left_behind(old, new):
            raise OperationAborted(
                f"huey's queue would move from {old} to {new}, so its waiting tasks would never "
                f"run. The site was not changed. To keep the tasks, {instruction('stop')}, and "
                "move the queue and any -wal file beside it to the new path on each machine. When "
                "you have done so, or if no task is waiting or scheduled, deploy with "
                f"--leave-behind {shlex.quote(old)}"
            )

    def _check(self, setting: str, old: str, new: str, advice: str = "") -> None:
        if old not in self._problems and self._is_left_behind(old, new):
            self._problems[old] = (
                f"{setting} would change from {old} to {new or 'an empty value'}, so the site "
                f"would no longer find its data. Change the setting back.{advice}"
            )
