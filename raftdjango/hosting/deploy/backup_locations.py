"""Check the locations of the backups and the archive.

A new location that does not work stops the deploy, because the settings are probably wrong. A
location that the site already uses causes only a warning, because stopping would repair nothing and
could block an urgent fix. The exception is a bucket that fails only with the new release.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import backups, provisioning
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Installation, Release

SETTINGS = ("RAFTDJANGO['BACKUPS']", "RAFTDJANGO['ARCHIVE']")
NEW_LOCATION_TIMEOUT_S = 120
DIRECTORY_TIMEOUT_S = 10
BUCKET_TIMEOUT_S = 30
"""Includes the time that Django needs to start."""


class BackupLocations:
    """The checks for one release, in the order in which a deploy makes them."""

    def __init__(
        self,
        machines: Sequence[Machine],
        installations: Mapping[str, Installation],
        changes: Mapping[str, DataChanges],
        console: Console,
    ) -> None:
        self._machines = machines
        self._locations = {node: item["layout"]["others"] for node, item in installations.items()}
        self._in_use = {node: change.unchanged for node, change in changes.items()}
        self._console = console
        self.unavailable: set[str] = set()
        """The directories in use that did not accept a file."""

    def check_directories_in_use(self) -> None:
        """Find the unavailable directories before the build touches them."""

        def write(machine: Machine) -> None:
            errors = []
            for setting, path in self._directories(machine, in_use=True).items():
                try:
                    machine.call(backups.check_accepts_file, setting, path, DIRECTORY_TIMEOUT_S)
                except OperationAborted as error:
                    self.unavailable.add(path)
                    errors.append(str(error))
            if errors:
                raise OperationAborted("\n".join(errors))

        try:
            on_each(self._machines, write)
        except OperationAborted as error:
            self._warn(error)
        if paths := sorted(self.unavailable):
            on_each(self._machines, lambda machine: machine.call(backups.check_do_not_block, paths))

    def check_are_shared(self, directories: Mapping[str, str]) -> None:
        """Notice a network file system that is not mounted, which would leave no backups."""
        advice = "Mount shared storage there on all machines, or use a bucket from STORAGES."
        for key, directory in directories.items():
            if directory.rstrip("/") in self.unavailable:
                continue
            nodes = _nodes_that_do_not_share(self._machines, directory)
            if not nodes:
                continue
            problem = (
                f"{key} is {directory}, but that is not the same directory on "
                f"{self._machines[0].node} and {', '.join(nodes)}."
            )
            if key == "BACKUPS":
                problem += " Each backup will be lost with the machine that made it."
            if not all(f"RAFTDJANGO[{key!r}]" in names for names in self._in_use.values()):
                raise OperationAborted(f"{problem} {advice}")
            self._console.warn(f"{problem} {advice}")

    def check_remaining(self, release_by_node: Mapping[str, Release]) -> None:
        """Check the new directories and the buckets, both of which need a built release."""

        def write(machine: Machine) -> None:
            for setting, path in self._directories(machine, in_use=False).items():
                machine.call(backups.check_accepts_file, setting, path, NEW_LOCATION_TIMEOUT_S)

        on_each(self._machines, write)
        # Testing a bucket requires starting Django, and all machines have the same settings for it.
        first = self._machines[0]
        locations = self._locations[first.node]
        buckets = {
            key for key in filter(locations.get, SETTINGS) if not locations[key].startswith("/")
        }
        if buckets:
            is_new = not any(buckets <= names for names in self._in_use.values())
            self._check_buckets(first, release_by_node[first.node], is_new=is_new)

    def _check_buckets(self, machine: Machine, release: Release, *, is_new: bool) -> None:
        timeout_s = NEW_LOCATION_TIMEOUT_S if is_new else BUCKET_TIMEOUT_S
        try:
            with errors_of(machine.node):
                machine.call(backups.check_bucket, release, timeout_s)
        except OperationAborted as error:
            if is_new:
                raise
            if machine.call(backups.current_release_can_write, timeout_s):
                raise OperationAborted(
                    f"{error}\nThe running release can write there, so check the new credentials "
                    "and settings. The site was not changed."
                ) from None
            self._warn(error)

    def _directories(self, machine: Machine, *, in_use: bool) -> dict[str, str]:
        locations = self._locations[machine.node]
        settings = [key for key in SETTINGS if (key in self._in_use[machine.node]) == in_use]
        return {key: locations[key] for key in settings if locations.get(key, "").startswith("/")}

    def _warn(self, error: OperationAborted) -> None:
        self._console.warn(
            f"{error}\nThe deploy continues, because the site already uses this location. "
            "Until you repair it, new data may not be backed up."
        )


def _nodes_that_do_not_share(machines: Sequence[Machine], directory: str) -> list[str]:
    path = f"{directory}/.deploy-{secrets.token_hex(8)}"
    on_each(machines[:1], lambda machine: machine.call(provisioning.create_probe, path))
    try:
        has_probe = on_each(machines, lambda machine: machine.call(provisioning.has_probe, path))
    finally:
        on_each(machines[:1], lambda machine: machine.call(provisioning.delete_probe, path))
    return [node for node in has_probe if not has_probe[node]]
