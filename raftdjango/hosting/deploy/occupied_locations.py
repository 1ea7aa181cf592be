"""Keep a site from writing to another site's archive or backups, before any raftnode starts.

Only a location that the site's services don't use yet is checked. If it has the files of another
cluster (see `ops/site_locations.py`), the site is either a copy with the wrong settings, or the
successor of a site that was lost or is being moved. The files are the same in both cases, so the
first row that matches decides:

| situation                                                   | result                            |
|-------------------------------------------------------------|-----------------------------------|
| `--same-site` is given                                      | the deploy continues              |
| it may not be production, and no saved secrets are passed   | error                             |
| only `migrate` has written to the other cluster             | the deploy continues              |
| a new site would start without data                         | error, which advises a restore    |
| otherwise                                                   | a question, even with `--yes`     |
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import environment
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import cutover_command
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_locations import OWN_LOCATION_ADVICE, SETTINGS, describe
from raftdjango.ops.site_record import is_production
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.live_data import DataChanges
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.ops.site_locations import Occupant


@dataclass
class OccupancyCheck:
    """The check for one deploy."""

    config: Config
    request: DeployRequest
    console: Console
    states: Mapping[str, MachineState]

    def run(
        self, machines: Sequence[Machine], changes: Mapping[str, DataChanges], release_id: str
    ) -> None:
        """Raise `OperationAborted` if a built release would write to another site's locations."""
        new = set.intersection(*(change.new_locations for change in changes.values()))
        settings = [name for name in SETTINGS if f"RAFTDJANGO[{name!r}]" in new]
        if self.request.same_site or not settings:
            return
        # Only a machine that has the data can recognize the site's own files.
        machine = max(machines, key=lambda item: self.states[item.node]["has_raftnode"])
        if not is_production() and not environment.is_saved_for(self.request.env_file, self.config):
            _reject_copy(_find_occupants(machine, release_id, settings))
            return
        try:
            occupants = _find_occupants(machine, release_id, settings)
        except OperationAborted:
            return  # A lost site may be restored from elsewhere. A later check reports this.
        self._confirm_succession(occupants)

    def _confirm_succession(self, occupants: list[Occupant]) -> None:
        if not any(occupant["has_data"] for occupant in occupants):
            return
        is_new_site = not any(state["has_raftnode"] for state in self.states.values())
        if is_new_site and not self.request.raftnodes_only:
            has_archive = any(
                occupant["setting"] == "ARCHIVE" and occupant["has_data"] for occupant in occupants
            )
            restore = COMPUTER.command("restore", *([] if has_archive else ["--run"]), "latest")
            raise OperationAborted(
                f"{describe(occupants)} The site was not started, because it would be empty. If "
                f"you have lost that cluster's machines, run '{restore}', and pass its saved "
                "secrets with --env-file. Otherwise, the location belongs to another site. "
                f"{OWN_LOCATION_ADVICE}"
            )
        self.console.warn(
            f"{describe(occupants)} This site will write there too, so that cluster must stay "
            "turned off. If this site is a copy, it needs a location of its own."
        )
        self.console.require("Does this site replace that cluster?", flag="--same-site")


def _find_occupants(machine: Machine, release_id: str, settings: list[str]) -> list[Occupant]:
    with errors_of(machine.node):
        occupants: list[Occupant] = machine.call(
            cutover_command.call, release_id, "occupants", settings, "The site was not changed"
        )
    return occupants


def _reject_copy(occupants: list[Occupant]) -> None:
    if occupants:
        raise OperationAborted(
            f"{describe(occupants)} Nothing was written there. If two sites share a location, "
            f"neither can be restored reliably. {OWN_LOCATION_ADVICE} Only if those are this "
            "site's own files, because you are recovering or moving the site, add: --same-site"
        )
