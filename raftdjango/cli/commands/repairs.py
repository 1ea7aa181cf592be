"""The commands that diagnose and repair a member or the whole cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.cli.arguments import YES, Argument
from raftdjango.cli.operation import (
    ALL_BY_DEFAULT,
    ALL_DATABASES,
    NOTHING_CHANGED,
    STOPS_SERVICES,
    AdminResult,
    Button,
    Field,
    Operation,
)
from raftdjango.conf import database_arguments, get_settings, group_of, is_cache_only
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION
from raftdjango.formats.wire.status import MemberState
from raftdjango.node.status.summary import SERVING_STATES, SILENT_STATES
from raftdjango.ops.clone import recreate_empty
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.repair.recover import (
    check_node_is_stopped,
    check_others_are_down,
    node_stopped,
    read_surviving_state,
    recover,
    rehearse,
)
from raftdjango.ops.repair.reject import find_stuck_entry, format_stuck_entry, reject
from raftdjango.ops.repair.resync import await_resync, begin_resync, resync
from raftdjango.ops.repair.verify import await_comparisons, begin_verify, compare_members
from raftdjango.utils.advice import CONTAINER, HERE, instruction, reader

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterator, Sequence

    from raftdjango.cli.context import Context
    from raftdjango.cli.operation import Offer
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.repair.recover import SurvivingState
    from raftdjango.ops.repair.verify import MemberComparison

RESYNC_TIMEOUT_S = 600.0


class Verify(Operation):
    name = "verify"
    examples = ("raftdjango verify --all",)
    works_with_previous_release = True
    description = (
        "Compares the tables of all members at the same log index while the cluster is running. "
        "Exits with status 1 if any tables differ or a member does not respond."
    )
    arguments = (ALL_DATABASES,)
    interrupt_message = NOTHING_CHANGED
    button = Button(
        label=_("Compare databases"),
        effect=_(
            "All members will compare their tables at the same log index while the site stays "
            "online. Any member whose database has diverged will be taken out of service."
        ),
        position=70,
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        reachable_count = sum(row["state"] not in SILENT_STATES for row in overview.members)
        if overview.can_commit(RESTORE_FORMAT_VERSION) and reachable_count > 1:
            yield cls.offer()

    def run(self) -> None:
        index, comparisons = compare_members(
            self.alias, timeout_s=self.options.timeout, progress=self.dialog.step("Comparing")
        )
        members = {
            comparison.node: {"differs": comparison.diverged_tables, "trouble": comparison.error}
            for comparison in comparisons
        }
        self.report(index=index, members=members)
        self.dialog.say(f"As of index {index:,}:")
        for comparison in comparisons:
            self.dialog.say(f"  {comparison.node}: {_describe_comparison(comparison)}")
        self._check_comparisons(comparisons)

    def _check_comparisons(self, comparisons: Sequence[MemberComparison]) -> None:
        """Raise `OperationAborted` if any member has diverged or could not be compared."""
        diverged = [comparison.node for comparison in comparisons if comparison.diverged_tables]
        if diverged:
            resync = instruction("resync", diverged[0], *database_arguments(self.alias))
            raise OperationAborted(
                "The databases have diverged, most likely because a program other than Django "
                f"wrote to the database on {' or '.join(diverged)}. To replace a diverged "
                f"database with a snapshot from another member, {resync}."
            )
        if any(comparison.error for comparison in comparisons):
            raise OperationAborted(
                "Some members could not be compared. Try again when all members are in sync. To "
                f"check that, {instruction('status')}."
            )

    def run_in_admin(self) -> AdminResult:
        options = self.options
        index = begin_verify(self.alias, timeout_s=options.timeout, asked_by=options.asked_by)

        def await_result(until: float) -> str | None:
            comparisons = await_comparisons(
                self.alias, index, timeout_s=options.timeout, until=until
            )
            if comparisons is None:
                return None
            self._check_comparisons(comparisons)
            return gettext("All members have the same data.")

        message = gettext(
            "The members are still comparing their data. Any member that differs from the "
            "majority will be taken out of service, and this page will show the reason."
        )
        return AdminResult(message, await_result=await_result)


def _describe_comparison(comparison: MemberComparison) -> str:
    if comparison.diverged_tables:
        return f"has diverged in {', '.join(comparison.diverged_tables)}"
    return comparison.error or "matches the other members"


class Resync(Operation):
    name = "resync"
    examples = ("raftdjango resync n2",)
    works_with_previous_release = True
    arguments = (
        Argument(
            "node",
            nargs="?",
            metavar="ID",
            help="ID of the member to resync. Defaults to the node that runs the command.",
        ),
        ALL_DATABASES,
        YES,
    )
    button = Button(
        label=_("Resync"),
        effect=_(
            "%(node)s will replace its database with a snapshot from another member. Changes that "
            "exist only in its current database will be lost, and writes on that machine will "
            "fail until the snapshot is installed."
        ),
        position=30,
        is_destructive=True,
        remedy_for=MemberState.DIFFERS,
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        members = overview.members
        for member in members:
            has_source = any(row["state"] in SERVING_STATES for row in members if row is not member)
            if has_source and member["state"] not in SILENT_STATES:
                yield cls.offer(member["id"])

    @property
    def command_for_all(self) -> str:
        if self.options.node:
            return f"resync {self.options.node} --all"
        return "resync --all"

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if not options.node and len(context.session.nodes) > 1:
            raise UsageError(
                f"Name the member to resync. Choose from: {', '.join(context.session.nodes)}."
            )
        context.run_on_machine()

    def run(self) -> None:
        node = self.options.node
        machine = f"node {node}" if node else "this machine"
        self.dialog.confirm(
            f"Changes that exist only in the database on {machine} will be lost. Replace that "
            "database with a snapshot from another member?"
        )
        index = resync(
            self.alias,
            node or get_settings().node_id,
            timeout_s=self.options.timeout,
            copy_timeout_s=RESYNC_TIMEOUT_S,
            progress=self.dialog.step("Copying"),
        )
        self.report(index=index)
        self.dialog.say(
            f"The database on {machine} has been resynced from another member and is back in "
            f"service at log index {index:,}."
        )

    def run_in_admin(self) -> AdminResult:
        options = self.options
        node: str = options.node
        begin_resync(self.alias, node, timeout_s=options.timeout, asked_by=options.asked_by)

        def await_result(until: float) -> str | None:
            if not await_resync(self.alias, node, timeout_s=options.timeout, until=until):
                return None
            return gettext("Node %s has been resynced and is back in service.") % node

        message = gettext("Node %s is still resyncing, and will return to service by itself.")
        return AdminResult(message % node, await_result=await_result)


class Reject(Operation):
    name = "reject"
    examples = (
        "raftdjango reject",
        "raftdjango reject --database files",
    )
    works_with_previous_release = True
    description = (
        "Shows the log entry that all nodes are stuck on and, after confirmation, rejects it on "
        "every node. The command fails if any member has already applied the entry."
    )
    arguments = (
        Argument(
            "index",
            nargs="?",
            metavar="INDEX",
            type=int,
            default=0,
            help="Expected log index of the stuck entry. The command fails if the nodes are stuck "
            "on a different entry.",
        ),
        Argument(
            "--lost",
            action="append",
            default=[],
            metavar="ID",
            help="Proceed without this permanently lost member, and remove it from the cluster. "
            "Can be used multiple times.",
        ),
        YES,
    )
    button = Button(
        label=_("Reject the stuck write"),
        effect=_(
            "All members will reject entry %(index)s (tables: %(tables)s). The write will have no "
            "effect, and later writes will proceed. Do not reject a migration that is merely slow."
        ),
        position=80,
        is_destructive=True,
        fields=[Field("index", option="index", type="hidden")],
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        entry = overview.status.get("stuck_entry") if overview.reaches_leader else None
        if entry is not None and {"applied", "silent"}.isdisjoint(entry["members"].values()):
            tables = ", ".join(entry["tables"]) or gettext("unknown")
            yield cls.offer(index=entry["index"], tables=tables)

    @property
    def command_for_all(self) -> str:
        return ""

    def run(self) -> None:
        alias = self.alias
        options = self.options
        entry = find_stuck_entry(alias, options.index, options.lost, timeout_s=options.timeout)
        self.dialog.say(format_stuck_entry(entry, options.lost))
        self.dialog.confirm("Reject this write on all nodes?")
        reject(alias, entry, options.lost, timeout_s=options.timeout, asked_by=options.asked_by)
        self.dialog.report({"rejected": entry})
        self.dialog.say(
            f"Entry {entry['index']} was rejected and had no effect. The nodes will continue with "
            "the next entry. Fix the code that made this write, or the problem will recur."
        )

    def run_in_admin(self) -> AdminResult:
        index = self.options.index
        # An index of 0 would match any stuck entry, not just the entry that the operator saw.
        if not index.isdecimal() or int(index) == 0:
            raise OperationAborted(gettext("Nothing was changed because no entry was specified."))
        self.sub_operation(Reject, self.alias, index=int(index)).run()
        message = gettext(
            "Entry %(index)s was rejected. Fix the code that made this write, or the problem will "
            "recur."
        )
        return AdminResult(message % {"index": index})


EMPTY_NODES_JOIN = (
    "The empty nodes now join the new cluster by themselves. Until they have, the status may still "
    "advise a recovery, which you don't need to repeat."
)


class Recover(Operation):
    name = "recover"
    examples = (
        "raftdjango recover --node n2 --dry-run",
        "raftdjango recover --node n2",
    )
    works_with_previous_release = True
    description = (
        "Creates a new cluster from the machine's data, with that machine as its only member. Use "
        "this command when a majority of the members is permanently lost. The other members must "
        f"be turned off, or have lost their data.\n\n{STOPS_SERVICES}"
    )
    default_databases = ALL_BY_DEFAULT
    arguments = (
        YES,
        Argument(
            "--dry-run",
            action="store_true",
            help="Check this machine's data and show how recent it is, but change nothing.",
        ),
        Argument(
            "--skip-missing",
            action="store_true",
            help="Continue even if entries between the database and its log are missing.",
        ),
    )
    interrupt_message = "Run the command again to complete the recovery."

    def run(self) -> None:
        if self.options.dry_run:
            self._preview()
        else:
            self._recover()

    def _preview(self) -> None:
        check_node_is_stopped()
        states, _lost_caches = self._read_states()
        self._describe(states, check_others_are_down(states))
        self.dialog.report({"dry_run": True, "recoverable": _log_positions(states)})
        if any(state.missing_entries for state in states):
            self.dialog.say(f"Nothing was changed. {self._advise_skipping()}")
        else:
            self.dialog.say(
                "Nothing was changed. To recover from this machine, run the command without "
                "--dry-run."
            )

    def _recover(self) -> None:
        with node_stopped():
            states, lost_caches = self._read_states()
            empty = check_others_are_down(states)
            self._describe(states, empty)
            if not self.options.skip_missing and any(state.missing_entries for state in states):
                raise OperationAborted(
                    f"Nothing was changed, because entries are missing. {self._advise_skipping()}"
                )
            self.dialog.confirm("Create a new cluster with this machine as its only member?")
            self.dialog.begin("Recovering")
            old_logs = [recover(state) for state in states]
            for alias in lost_caches:
                recreate_empty(alias)
            for alias in self.aliases:
                record_event(
                    alias, "restore", f"A new cluster was recovered from {get_settings().node_id}."
                )
        self.dialog.report({"recovered": _log_positions(states)})
        for path in filter(None, old_logs):
            self.dialog.say(
                f"The old log was moved to {path}. Delete it once you have verified the recovery."
            )
        self._advise_next_steps(empty)

    def _advise_next_steps(self, empty_nodes: set[str]) -> None:
        if not self.dialog.manages_services:
            self.dialog.say(f"Now {instruction('start', node=HERE)}.")
        others = get_settings().nodes.keys() - {get_settings().node_id}
        if others:
            will_join = reader() is CONTAINER and others <= empty_nodes
            self.dialog.say(EMPTY_NODES_JOIN if will_join else _advise_rejoining())

    def _advise_skipping(self) -> str:
        option = ["--database", self.alias] if self.options.database else []
        return (
            "If another machine has the same last entry or a later one, and is missing fewer "
            "entries, recover from that machine. To recover from this machine without the missing "
            f"entries, {instruction('recover', '--skip-missing', *option)}."
        )

    def _read_states(self) -> tuple[list[SurvivingState], list[str]]:
        """Return the states of the usable databases, and the aliases of any unusable caches."""
        progress = self.dialog.step("Checking the database")
        states = []
        lost_caches = []
        for alias in self.aliases:
            # Without another database, there is no list of members to check.
            may_start_empty = not self.options.database and is_cache_only(group_of(alias))
            try:
                state = read_surviving_state(alias, progress)
            except OperationAborted:
                if not may_start_empty:
                    raise
                state = None
            # A cache that has missed writes would serve outdated values.
            if state is None or (may_start_empty and state.missing_entries):
                lost_caches.append(alias)
                self.dialog.say(f"Database {alias} is missing or unusable, and will start empty.")
            else:
                states.append(state)
        return states, lost_caches

    def _describe(self, states: Sequence[SurvivingState], empty: set[str]) -> None:
        """Show how recent this machine's data is, and how to compare it with other machines."""
        for state in states:
            position = (
                f"{state.database}: The last entry is {state.last_index:,} in term "
                f"{state.last_term:,}."
            )
            if state.gap is None:
                time = f"{state.last_written:%Y-%m-%d %H:%M %Z}"
                self.dialog.say(f"{position} The last write was at {time}.")
                continue
            # The time of the database file says nothing about the later writes in the log.
            self.dialog.say(f"{position} {state.gap.describe()}")
            if report := rehearse(state):
                self.dialog.warn(report.describe())
        other_members = ", ".join(
            sorted({name for state in states for name in state.other_members} - empty)
        )
        if empty:
            self.dialog.say(
                f"Members that are running without their data: {', '.join(sorted(empty))}. Writes "
                "that reached only their previous disks will be lost."
            )
            if not other_members:
                return
        self.dialog.say(
            f"Unreachable members: {other_members or 'none'}. Writes that reached only those "
            "members will be lost. If the disk of such a member is still readable, run this "
            "command with --dry-run on that member first. Recover from the machine with the "
            "highest term or, if the terms are equal, the highest log index."
        )
        if other_members:
            self.dialog.warn(
                "An unreachable member may still be running and accepting writes behind a network "
                "partition. Turn off every unreachable member before you recover."
            )


def _advise_rejoining() -> str:
    if reader().can_deploy:
        join = (
            "Replace each lost machine with an empty one. If it has a new address, change that in "
            "your settings, and in your DNS records or load balancer. Then "
            f"{instruction('deploy')}."
        )
    elif reader() is CONTAINER:
        join = "Start the container of each lost node with an empty volume."
    else:
        join = f"Then {instruction('join', node='each empty machine')}."
    return (
        f"The new cluster has only {get_settings().node_id}. To add the other machines:\n"
        "1. Keep each machine that still has its old data stopped, and "
        f"{instruction('set-aside', '--all', node='NODE')}, where NODE is that machine.\n2. {join}"
    )


def _log_positions(states: Sequence[SurvivingState]) -> list[dict[str, object]]:
    return [
        {
            "database": str(state.database),
            "index": state.last_index,
            "term": state.last_term,
            "missing_entries": len(state.missing_entries),
        }
        for state in states
    ]
