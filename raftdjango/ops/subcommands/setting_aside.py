"""The `set-aside` subcommand, which empties a stopped node without deleting its files."""

from __future__ import annotations

from django.db import connections

from raftcore.quorum import majority
from raftdjango.conf import get_settings, group_of
from raftdjango.data_dir.identity import cluster_ids
from raftdjango.node.database.sqlite_lock_holder import describe_sqlite_user
from raftdjango.node.problems import sentence
from raftdjango.ops.clone import probe_cluster_id
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.repair.recover import files_locked
from raftdjango.ops.repair.set_aside import Plan, Selection
from raftdjango.ops.subcommands.operation import INCOMPATIBLE_WITH_ALL, YES, Argument, Operation
from raftdjango.wire.advice import stop_services_advice


class SetAside(Operation):
    name = "set-aside"
    help = "Move this machine's database and log aside, so that its raftnode starts without them."
    description = (
        "Moves this machine's database, log and identity to new paths, and deletes no data. Stop "
        "this machine's raftnode and application processes first."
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
        return f"{self.name} {Selection(self.aliases, self.options.only).options}"

    def run(self) -> None:
        if self.options.all and self.options.database:
            raise UsageError(INCOMPATIBLE_WITH_ALL)
        selection = Selection(self.aliases if self.options.all else [self.alias], self.options.only)
        running_message = (
            "Nothing was changed, because the raftnode or another raftctl command is running on "
            f"this machine. {stop_services_advice()}"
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
            self._warn_if_needed_by_cluster()
            self.dialog.confirm(f"Set aside these files of {get_settings().node_id}?")
            # A process may have started while the operator was reading.
            _check_not_open(selection)
        plan.carry_out()
        self.dialog.report({"moved": {str(old): str(new) for old, new in moves.items()}})
        if moves:
            self.dialog.say("The files were set aside. Keep them until you have checked the site.")
        else:
            self.dialog.say("There are no files to set aside.")

    def _warn_if_needed_by_cluster(self) -> None:
        """Warn unless the other nodes could give the data back.

        This is not an error, because most repairs set aside the files of a cluster that is down.
        """
        settings = get_settings()
        group = group_of(self.alias)
        cluster_id = cluster_ids(settings.data_dir).get(group)
        running = [
            name
            for name, url in settings.nodes.items()
            if cluster_id
            and name != settings.node_id
            and probe_cluster_id(name, url, group) == cluster_id
        ]
        if not running:
            self.dialog.warn(
                "These files may be the only copy of their data, because no running node in NODES "
                "is known to belong to the same cluster."
            )
        elif len(running) < majority(len(settings.nodes)) and self.options.only != "database":
            self.dialog.warn(
                f"The other running members ({', '.join(running)}) are not a majority of NODES. "
                "Without its log, this machine cannot vote or rejoin until a majority is running."
            )


def _check_not_open(selection: Selection) -> None:
    """Raise `OperationAborted` if a process would keep reading a database after it has moved."""
    for database in selection.databases():
        if process := describe_sqlite_user(database):
            raise OperationAborted(
                f"Nothing was changed, because {process} has {database} open. "
                f"{stop_services_advice()}"
            )
