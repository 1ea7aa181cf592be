"""The operations that find and mend what keeps a member, or the whole cluster, from serving."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.conf import get_settings, raftctl
from raftdjango.entries import RESTORE_FORMAT_VERSION
from raftdjango.node.status.summary import SERVING_STATES, SILENT_STATES
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.repair.recover import (
    check_others_are_down,
    node_stopped,
    read_surviving_state,
    recover,
)
from raftdjango.ops.repair.reject import find_stuck_entry, format_stuck_entry, reject
from raftdjango.ops.repair.resync import begin_resync, resync
from raftdjango.ops.repair.verify import begin_verify, compare_members
from raftdjango.ops.subcommands.operation import (
    EACH,
    NOTHING_CHANGED,
    YES,
    Argument,
    Button,
    Field,
    Operation,
    Outcome,
)
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.subcommands.operation import Offer

RESYNC_TIMEOUT_S = 600.0


class Verify(Operation):
    verb = "verify"
    help = "compare the members' databases"
    description = (
        "Compares the tables of all members as of one log index, while the cluster runs. Ends "
        "with 1 if some differ, or if a member does not answer."
    )
    arguments = (EACH,)
    after_interrupt = NOTHING_CHANGED
    button = Button(
        _("Compare databases"),
        _(
            "All members compare their tables as of one entry, while the site runs. A member "
            "whose database differs leaves service."
        ),
        position=70,
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        heard = sum(row["state"] not in SILENT_STATES for row in overview.members)
        if overview.can_commit(RESTORE_FORMAT_VERSION) and heard > 1:
            yield cls.offer()

    def run(self) -> None:
        index, comparisons = compare_members(
            self.alias, timeout_s=self.options.timeout, progress=self.dialog.step("Comparing")
        )
        members = {
            each.node: {"differs": each.differing_tables, "trouble": each.error}
            for each in comparisons
        }
        self.report(index=index, members=members)
        self.dialog.say(f"As of index {index:,}:")
        for node, tables, error in comparisons:
            result = f"differs in {', '.join(tables)}" if tables else error or "as the others"
            self.dialog.say(f"  {node}: {result}")
        if differing := [each.node for each in comparisons if each.differing_tables]:
            raise OperationAborted(
                "The databases differ, most likely because another program than Django has "
                f"written to that of {' or '.join(differing)}. To have such a machine copy "
                f"another member's database: {raftctl(f'resync {differing[0]}', self.alias)}."
            )
        if any(each.error for each in comparisons):
            raise OperationAborted(
                "Not all members could be compared. Try again once all are in step: "
                "manage.py raftctl status."
            )

    def run_in_admin(self) -> Outcome:
        options = self.options
        index = begin_verify(self.alias, timeout_s=options.timeout, asked_by=options.asked_by)
        text = gettext(
            "The members are comparing their databases as of entry %(index)s. One whose "
            "database differs stops serving, and this page then says why."
        )
        return Outcome(text % {"index": index})


class Resync(Operation):
    verb = "resync"
    help = "have a member copy another member's database"
    arguments = (
        Argument("node", nargs="?", metavar="id", help="which (default: this machine)"),
        *(EACH, YES),
    )
    button = Button(
        _("Resync"),
        _(
            "%(node)s copies another member's database. Changes that only its own database has "
            "are lost, and writes on that machine fail until the copy is there."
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
    def for_all(self) -> str:
        return " ".join(filter(None, [self.verb, self.options.node, "--all"]))

    def run(self) -> None:
        node = self.options.node
        self.dialog.confirm(
            f"Changes that only {node or 'this machine'}'s database has will be lost. Copy "
            "another member's database?"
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
            f"{f'Node {node}' if node else 'This machine'} has copied another member's database, "
            f"and serves again at log index {index:,}."
        )

    def run_in_admin(self) -> Outcome:
        options = self.options
        begin_resync(self.alias, options.node, timeout_s=options.timeout, asked_by=options.asked_by)
        text = gettext("Node %(node)s is copying another member's database.")
        return Outcome(text % {"node": options.node})


class Reject(Operation):
    verb = "reject"
    help = "have all nodes reject the entry on which they are stuck"
    description = (
        "Shows the entry on which all nodes are stuck, asks, and has all of them reject it. "
        "Refuses if any member has applied it."
    )
    arguments = (
        Argument(
            "index", nargs="?", type=int, default=0, help="refuse if the stuck entry is another one"
        ),
        Argument(
            "--lost",
            action="append",
            default=[],
            metavar="ID",
            help="do without this member, which is gone for good, and remove it",
        ),
        YES,
    )
    button = Button(
        _("Reject the stuck write"),
        _(
            "All members give up entry %(index)s (tables: %(tables)s). That write changes "
            "nothing, and the later ones go on. Do not do this to a migration that is merely long."
        ),
        position=80,
        is_destructive=True,
        fields=[Field("index", "index", "hidden")],
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        stuck = overview.status.get("stuck_entry") if overview.reaches_leader else None
        if stuck is not None and not {"applied", "silent"} & set(stuck["members"].values()):
            tables = ", ".join(stuck["tables"]) or gettext("unknown")
            yield cls.offer(index=stuck["index"], tables=tables)

    @property
    def for_all(self) -> str:
        return ""

    def run(self) -> None:
        alias, options = self.alias, self.options
        entry = find_stuck_entry(alias, options.index, options.lost, timeout_s=options.timeout)
        self.dialog.say(format_stuck_entry(entry, options.lost))
        self.dialog.confirm("Reject this write on all nodes?")
        reject(alias, entry, options.lost, timeout_s=options.timeout, asked_by=options.asked_by)
        self.dialog.report({"rejected": entry})
        self.dialog.say(
            f"Entry {entry['index']} is rejected: it has changed nothing, and the nodes go on "
            "with the later ones. Mend the code that wrote it, or it will come again."
        )

    def run_in_admin(self) -> Outcome:
        index = self.options.index
        if not index.isdecimal() or not int(index):  # 0 would mean any entry.
            raise OperationAborted(gettext("Nothing was changed: no entry was named."))
        self.part(Reject, self.alias, index=int(index)).run()
        text = gettext(
            "Entry %(index)s is rejected. Mend the code that wrote it, or it will come again."
        )
        return Outcome(text % {"index": index})


class Recover(Operation):
    verb = "recover"
    help = "begin a new cluster with this machine alone, after most members are gone for good"
    description = (
        "Begins a new cluster with this machine alone, from the data that it has. This is for "
        "when most members are gone for good. Stop this machine's raftnode first."
    )
    arguments = (YES,)
    after_interrupt = "Run the command again: it finishes what was begun."

    def run(self) -> None:
        say = self.dialog.say
        with node_stopped():
            checking = self.dialog.step("Checking the database")
            surviving = [read_surviving_state(alias, checking) for alias in self.aliases]
            check_others_are_down(surviving)
            for each in surviving:
                say(
                    f"{each.database}: up to entry {each.last_index:,} of term "
                    f"{each.last_term:,}, last written {each.last_written:%Y-%m-%d %H:%M %Z}."
                )
            others = ", ".join(sorted({name for each in surviving for name in each.others}))
            say(
                f"Other members, which do not answer: {others or 'none'}. Writes that reached only "
                "them will be lost. If the disk of one can still be read, run this command there "
                "as well before you answer: go on with the machine of the latest term, and of "
                "several with the one of the last entry."
            )
            self.dialog.confirm("Go on with this machine alone?")
            self.dialog.begin("Recovering")
            old_logs = [recover(each) for each in surviving]
            for alias in self.aliases:
                note(
                    alias, "restore", f"A new cluster was recovered from {get_settings().node_id}."
                )
        recovered = [
            {"database": str(each.database), "index": each.last_index, "term": each.last_term}
            for each in surviving
        ]
        self.dialog.report({"recovered": recovered})
        for path in filter(None, old_logs):
            say(f"The old log is now in {path}. Delete it when all is well.")
        say(
            "Now start the raftnode: manage.py raftnode. Other machines can join with an empty "
            "DATA_DIR and without a database file: manage.py raftnode --join."
        )
