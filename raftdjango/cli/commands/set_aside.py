"""`raftdjango set-aside`, which empties a stopped node without deleting its files."""

from __future__ import annotations

from django.db import connections

from raftcore.quorum import majority
from raftdjango.cli.arguments import YES, Argument
from raftdjango.cli.operation import STOPS_SERVICES, Operation
from raftdjango.conf import get_settings, group_of
from raftdjango.formats.data_dir.identity import cluster_ids
from raftdjango.node.database.sqlite_lock_holder import describe_sqlite_user
from raftdjango.node.problems import sentence
from raftdjango.ops.clone import probe_cluster_id
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair.recover import files_locked, stop_and_repeat
from raftdjango.ops.repair.set_aside import Plan, Selection


class SetAside(Operation):
    name = "set-aside"
    examples = ("raftdjango set-aside --node n2 --all",)
    works_with_previous_release = True
    description = (
        "Moves the machine's database, log and identity to new paths, so that its raftnode starts "
        f"without them. It deletes no data.\n\n{STOPS_SERVICES}"
    )
    arguments = (
        Argument("--all", action="store_true", help="Set aside all replicated databases."),
        Argument(
            "--only",
            choices=["database", "log"],
            help="Move only the database file or only the Raft log.",
        ),
        YES,
    )
    works_on_replica = True
    interrupt_message = "Run the command again to move the remaining files."

    @property
    def command_for_all(self) -> str:
        # `--only` repairs one database. With `--all --only log`, a recovery would also lose the
        # writes that exist only in the intact logs of the other databases.
        return "" if self.options.only else f"{self.name} --all"

    def run(self) -> None:
        selection = Selection(self.aliases if self.options.all else [self.alias], self.options.only)
        running_message = (
            "Nothing was changed, because the raftnode or another command is running on this "
            f"machine. First {stop_and_repeat()}."
        )
        # An app may have queried a database while Django was starting.
        connections.close_all()
        try:
            with files_locked(running_message):
                self._set_aside(selection)
        except OSError as error:
            raise OperationAborted(
                f"The files could not be set aside: {sentence(error)} No data was lost. Fix the "
                "problem and run the command again."
            ) from error

    def _set_aside(self, selection: Selection) -> None:
        _check_not_open(selection)
        plan = Plan(selection)
        moves = plan.moves()
        for path, destination in moves.items():
            self.dialog.say(f"{path} will be moved to {destination}")
        if moves:
            self._warn_if_needed_by_cluster(selection)
            self.dialog.confirm(f"Set aside these files of {get_settings().node_id}?")
            # A process may have started while the operator was reading.
            _check_not_open(selection)
        plan.carry_out()
        self.dialog.report({"moved": {str(old): str(new) for old, new in moves.items()}})
        if moves:
            self.dialog.say("The files were set aside. Keep them until you have checked the site.")
        else:
            self.dialog.say("There are no files to set aside.")

    def _warn_if_needed_by_cluster(self, selection: Selection) -> None:
        """Warn about each database that the other nodes could not give back.

        This is not an error, because most repairs set aside the files of a cluster that is down.
        """
        settings = get_settings()
        peers = {name: url for name, url in settings.nodes.items() if name != settings.node_id}
        # Each database has its own cluster, and a split brain may affect only some of them.
        aliases_by_warning: dict[str, list[str]] = {}
        for alias in selection.aliases:
            if warning := _describe_risk(_running_members(alias, peers), selection):
                aliases_by_warning.setdefault(warning, []).append(alias)
        for warning, aliases in aliases_by_warning.items():
            if aliases == selection.aliases:
                self.dialog.warn(warning)
                continue
            for alias in aliases:
                self.dialog.warn(f"Database {alias}: {warning}")


def _running_members(alias: str, peers: dict[str, str]) -> list[str]:
    """Return the peers that are running in the same cluster as this machine's database.

    A peer that does not respond is removed from `peers`, so that it causes only one timeout.
    """
    group = group_of(alias)
    cluster_id = cluster_ids(get_settings().data_dir).get(group)
    if not cluster_id:
        return []
    running = []
    for name, url in list(peers.items()):
        peer_cluster_id = probe_cluster_id(name, url, group)
        if peer_cluster_id is None:
            del peers[name]
        elif peer_cluster_id == cluster_id:
            running.append(name)
    return running


def _describe_risk(running: list[str], selection: Selection) -> str | None:
    """Return a warning unless the running members are enough to replace the selected files."""
    if not running:
        warning = (
            "These files may be the only copy of their data, because no running node in NODES "
            "is known to belong to the same cluster."
        )
        if not selection.only:
            warning += (
                " If a majority of the members start without their files and cannot reach the "
                "other members, they form a new, empty cluster."
            )
        return warning
    if len(running) < majority(len(get_settings().nodes)) and selection.only != "database":
        return (
            f"The other running members ({', '.join(running)}) are not a majority of NODES. "
            "Without its log, this machine cannot vote or rejoin until a majority is running."
        )
    return None


def _check_not_open(selection: Selection) -> None:
    """Raise `OperationAborted` if a process would keep reading a database after it has moved."""
    for database in selection.databases():
        if process := describe_sqlite_user(database):
            raise OperationAborted(
                f"Nothing was changed, because {process} has {database} open. "
                f"First {stop_and_repeat()}."
            )
