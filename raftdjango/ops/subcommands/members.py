"""The operations that change the members or the leader.

Each change is a log entry that any machine may propose, and that the leader then carries out.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, NamedTuple

from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.checks.validators import NAME_PATTERN, NAME_RULE, url_problem
from raftdjango.conf import get_settings
from raftdjango.entries import MEMBERS_FORMAT_VERSION, ChangeMember, HandOver, MemberRole, member_id
from raftdjango.node.status.reports import silence_s
from raftdjango.node.status.summary import SERVING_STATES, SILENT_STATES
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.health.status import Unreachable, get_status, is_open, polling, wait_for_leader
from raftdjango.ops.local_node import propose
from raftdjango.ops.subcommands.operation import NOT_WITH_ALL, Argument, Button, Field, Operation
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.entries import Body
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.subcommands.operation import Offer
    from raftdjango.wire.status import MemberStatus, Status

RESULT_TIMEOUT_S = 15.0
"""How long a command waits for the leader to carry out a change, which continues afterwards."""
NODE = Argument("node", metavar="id", help="the node's name, as in NODES")


class NothingToChange(OperationAborted):
    """The change does not apply to this database, usually because it has been made already."""


class PlannedChange(NamedTuple):
    """A change that has passed its checks and is not proposed yet."""

    body: Body
    await_result: Callable[[], str]
    """Waits until the proposed change takes effect, and returns a message with `%(name)s`."""


class MemberChange(Operation):
    """A change of one member, in all databases. If one of them refuses it, it is made in none."""

    arguments: ClassVar[Sequence[Argument]] = (NODE,)
    request: ClassVar[str]
    """What the audit trail says."""

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        """Check the change against the status of one database, and return its entry."""
        raise NotImplementedError

    @classmethod
    def suits(cls, row: MemberStatus, status: Status) -> bool:
        """Return whether the admin offers the change for this member."""
        return False

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        if overview.can_commit(MEMBERS_FORMAT_VERSION):
            rows = overview.members
            yield from (cls.offer(row["id"]) for row in rows if cls.suits(row, overview.status))

    def run(self) -> None:
        options, name = self.options, self.options.node
        changes: dict[str, PlannedChange] = {}
        unchanged: list[NothingToChange] = []
        for alias in self.aliases:
            status = wait_for_leader(alias, timeout_s=options.timeout, level=MEMBERS_FORMAT_VERSION)
            try:
                changes[alias] = self.plan(alias, status, name)
            except NothingToChange as refusal:
                unchanged.append(refusal)
        if not changes:
            raise unchanged[0]
        # A raftnode ends as soon as it is removed from one of its databases. So it has to pass the
        # notes on before, and all entries are proposed before any result is awaited.
        is_last = isinstance(self, Remove) and name == get_settings().node_id
        for alias in changes:
            text = self.request.format(name=name)
            note(alias, "request", text, node=name, asked_by=options.asked_by, wait=is_last)
        for alias, change in changes.items():
            propose(alias, change.body)
        results = (change.await_result() % {"name": name} for change in changes.values())
        done = "\n".join(dict.fromkeys(results))
        self.dialog.report({"done": done})
        self.dialog.say(done)

    def comes_true(
        self, alias: str, condition: Callable[[Status], object], wait_s: float | None = None
    ) -> bool:
        """Poll the status until it meets `condition`, and return whether it did so in time."""
        for _poll in polling(wait_s or RESULT_TIMEOUT_S):
            try:
                status = get_status(alias, timeout_s=self.options.timeout)
            except Unreachable:
                return False  # This machine was removed, so its raftnode has exited.
            if is_open(status) and condition(status):
                return True
        return False


class Add(MemberChange):
    verb = "add"
    help = "let a new machine join"
    arguments = (NODE, Argument("url", help="its address, such as http://10.0.0.4:7001"))
    request = "Asked to let {name} join."
    button = Button(
        _("Add a machine"),
        _(
            "A machine of this name and address may join all databases. When its raftnode "
            "starts, it gets a copy of them, and a vote once it has caught up."
        ),
        position=60,
        fields=[
            Field("name", "node", "text", _("Node id"), "n4"),
            Field("url", "url", "url", _("Address of its raftnode"), "http://10.0.0.4:7001"),
        ],
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        if overview.can_commit(MEMBERS_FORMAT_VERSION):
            yield cls.offer()

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        if not NAME_PATTERN.fullmatch(name):
            raise OperationAborted(
                gettext("%(name)r cannot be a node id. Use %(rule)s.")
                % {"name": name, "rule": NAME_RULE}
            )
        if problem := url_problem(self.options.url):
            raise OperationAborted(
                gettext("%(url)r is not a valid node address. %(problem)s")
                % {"url": self.options.url, "problem": problem}
            )
        members = {row["id"]: row["address"] for row in status["members"]}
        if name in members:
            raise NothingToChange(
                gettext(
                    "Node %(name)s is a member already. If that machine is gone: manage.py raftctl "
                    "replace %(name)s."
                )
                % {"name": name}
            )
        url, addresses = self.options.url.rstrip("/"), status["expected"] | members
        if taken := [other for other in addresses if addresses[other] == url and other != name]:
            raise OperationAborted(
                gettext(
                    "%(url)s is the address of node %(other)s. Each node needs an address of its "
                    "own."
                )
                % {"url": url, "other": taken[0]}
            )
        return PlannedChange(
            ChangeMember(member_id(name, b""), url, role=MemberRole.EXPECTED),
            lambda: gettext("Node %(name)s may join: start its raftnode."),
        )


class Remove(MemberChange):
    """Also withdraws a machine's permission to join."""

    verb = "remove"
    help = "remove a member for good"
    request = "Asked to remove {name}."
    button = Button(
        _("Remove"),
        _(
            "%(node)s is removed from all databases. Its raftnode ends, and the machine can only "
            "come back as a new member."
        ),
        position=50,
        is_destructive=True,
    )

    @classmethod
    def suits(cls, row: MemberStatus, status: Status) -> bool:
        return not _why_no_majority_without(status, row["id"])

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        if overview.can_commit(MEMBERS_FORMAT_VERSION):
            effect = _("%(node)s may not join any more.")
            for offer in map(cls.offer, overview.status["expected"]):
                harmless = offer.button._replace(effect=effect, is_destructive=False)
                yield offer._replace(button=harmless)
        yield from super().offers(overview)

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        if name in status["expected"]:
            return PlannedChange(
                ChangeMember(member_id(name, b""), role=MemberRole.GONE),
                lambda: gettext("Node %(name)s may not join any more."),
            )
        member = _member_row(status, name)["member"]
        if reason := _why_no_majority_without(status, name):
            raise OperationAborted(reason)

        def await_result() -> str:
            if self.comes_true(
                alias, lambda now: all(r["member"] != member for r in now["members"])
            ):
                return gettext("Node %(name)s is no member any more.")
            return gettext("Node %(name)s is being removed.")

        return PlannedChange(ChangeMember(member, role=MemberRole.LEAVING), await_result)


class Replace(MemberChange):
    verb = "replace"
    help = "let a new machine take the place of a member that is gone"
    request = "Asked to let a new machine replace {name}."
    button = Button(
        _("Replace"),
        _(
            "%(node)s is removed from all databases, and a new machine of this name may join. The "
            "former machine cannot come back."
        ),
        position=40,
        is_destructive=True,
        remedy_for=MemberState.DOWN,
    )

    @classmethod
    def suits(cls, row: MemberStatus, status: Status) -> bool:
        return row["state"] == MemberState.DOWN

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        address = status["expected"].get(name)
        if address is None:
            address = _member_row(status, name)["address"]
            # A machine that has lost its power takes this long to count as down.
            noticed_within_s = silence_s(get_settings().election_timeout_ms / 1000) + 0.5
            if name == status["node"] or not self.comes_true(
                alias, lambda now: _states(now).get(name) != MemberState.UP, noticed_within_s
            ):
                raise OperationAborted(
                    gettext(
                        "Node %(name)s is in step. Stop its raftnode first, if another machine is "
                        "to take its place."
                    )
                    % {"name": name}
                )
        return PlannedChange(
            ChangeMember(member_id(name, b""), address, role=MemberRole.EXPECTED),
            lambda: gettext(
                "A new machine may join as %(name)s: start its raftnode, with an empty DATA_DIR "
                "and without a database file."
            ),
        )


class Promote(MemberChange):
    verb = "promote"
    help = "give an observer a vote"
    request = "Asked to give {name} a vote."
    button = Button(
        _("Give it a vote"),
        _("%(node)s gets a vote once it has caught up, and then counts towards the majority."),
        position=20,
    )

    @classmethod
    def suits(cls, row: MemberStatus, status: Status) -> bool:
        return row["state"] in SERVING_STATES and row["wanted"] == "observer"

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        row = _member_row(status, name)
        if row["voter"]:
            raise NothingToChange(gettext("Node %(name)s has a vote already.") % {"name": name})

        def await_result() -> str:
            if self.comes_true(alias, lambda now: _member_row(now, name)["voter"]):
                return gettext("Node %(name)s has a vote now.")
            return gettext("Node %(name)s will have a vote as soon as it has caught up.")

        return PlannedChange(ChangeMember(row["member"], role=MemberRole.VOTER), await_result)


class Transfer(MemberChange):
    verb = "transfer"
    help = "have a member lead"
    arguments = (NODE, Argument("--all", action="store_true", help="lead all databases"))
    request = "Asked to let {name} lead."
    button = Button(
        _("Let it lead"),
        _("%(node)s becomes the leader. Writes pause for a moment."),
        position=10,
    )

    @property
    def aliases(self) -> list[str]:
        """A machine is a member of all databases, but each database has a leader of its own."""
        if self.options.all and self.options.database:
            raise UsageError(NOT_WITH_ALL)
        chosen_in_admin: list[str] = getattr(self.options, "aliases", [])
        return super().aliases if self.options.all else chosen_in_admin or [self.alias]

    @property
    def for_all(self) -> str:
        return f"transfer {self.options.node} --all"

    @classmethod
    def suits(cls, row: MemberStatus, status: Status) -> bool:
        return (
            row["state"] == MemberState.UP and bool(row["voter"]) and row["id"] != status["leader"]
        )

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        row = _member_row(status, name)
        if status["leader"] == name:
            raise NothingToChange(gettext("Node %(name)s leads already.") % {"name": name})
        if not row["voter"]:
            raise OperationAborted(
                gettext(
                    "Node %(name)s has no vote and cannot lead. First: manage.py raftctl promote "
                    "%(name)s."
                )
                % {"name": name}
            )
        if row["state"] == MemberState.DOWN:
            raise OperationAborted(
                gettext("Node %(name)s cannot be reached. Start its raftnode first.")
                % {"name": name}
            )

        def await_result() -> str:
            if self.comes_true(alias, lambda now: now["leader"] == name):
                return gettext("Node %(name)s leads now.")
            raise OperationAborted(
                gettext(
                    "Node %(name)s did not take over in time. See what is the matter: manage.py "
                    "raftctl status."
                )
                % {"name": name}
            )

        return PlannedChange(HandOver(row["member"]), await_result)


def _member_row(status: Status, name: str) -> MemberStatus:
    """Return a member's row of the status. Of two with this name, prefer the one that stays."""
    rows = [row for row in status["members"] if row["id"] == name]
    if not rows:
        names = ", ".join(sorted({row["id"] for row in status["members"]}))
        raise NothingToChange(
            gettext("Node %(name)s is no member; members are: %(names)s.")
            % {"name": name, "names": names}
        )
    return next((row for row in rows if row["wanted"] != "leaving"), rows[0])


def _states(status: Status) -> dict[str, str]:
    return {row["id"]: row["state"] for row in status["members"]}


def _why_no_majority_without(status: Status, name: str) -> str:
    """Return why the other voters could not form a majority now, or an empty string."""
    others = sorted(row["id"] for row in status["members"] if row["voter"] and row["id"] != name)
    if not others:
        text = gettext("Node %(name)s is the only member with a vote. Let another join first.")
        return text % {"name": name}
    rows = {row["id"]: row for row in status["members"]}
    # A member that is far behind acknowledges no new entry until it has caught up. One that is
    # unreached does: the leader hears it, although this machine does not.
    silent = [
        other
        for other in others
        if rows[other]["state"] in {*SILENT_STATES, MemberState.BEHIND}
        and not rows[other]["is_unreached"]
    ]
    if 2 * (len(others) - len(silent)) > len(others):
        return ""
    return gettext(
        "Without %(name)s the cluster would have no majority, since %(silent)s cannot be "
        "reached or is behind. Start or replace %(silent)s first, or wait until "
        "manage.py raftctl status shows it in step."
    ) % {"name": name, "silent": ", ".join(silent)}
