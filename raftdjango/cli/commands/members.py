"""The commands that list and change the members, or transfer leadership.

Each change is a log entry. Any member can propose the entry, and the leader then carries out the
change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, NamedTuple

from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.cli.arguments import Argument
from raftdjango.cli.operation import (
    ALL_BY_DEFAULT,
    NOTHING_CHANGED,
    ONE_BY_DEFAULT,
    Button,
    Field,
    Operation,
)
from raftdjango.cli.text.status import format_members
from raftdjango.conf import get_settings, group_of
from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.entries import (
    MEMBERS_FORMAT_VERSION,
    ChangeMember,
    MemberRole,
    TransferLeadership,
    member_id,
)
from raftdjango.formats.wire.status import MemberState
from raftdjango.integration.checks.validators import NAME_PATTERN, NAME_RULE, url_problem
from raftdjango.node.link.calls import AdmitPlainPeers
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.status.reports import silence_timeout_s
from raftdjango.node.status.summary import SERVING_STATES, SILENT_STATES
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.overview import get_overview
from raftdjango.ops.health.replicas import describe_location
from raftdjango.ops.health.status import (
    Unreachable,
    get_status,
    is_open,
    wait_for_leader,
    wait_until_open,
)
from raftdjango.ops.local_node import propose
from raftdjango.ops.repair.recover import check_user
from raftdjango.utils.advice import command, instruction
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.cli.operation import Offer
    from raftdjango.formats.entries import Body
    from raftdjango.formats.wire.status import MemberStatus, Status
    from raftdjango.ops.health.overview import Overview


RESULT_TIMEOUT_S = 15.0
"""How long to wait for a change to take effect. A timeout does not cancel the change."""
UNKNOWN_CALL = "http_404"
"""The error code from a member that runs release 0.9, and so has never rejected such peers."""
NODE = Argument("node", metavar="ID", help="ID of the node, as used in the NODES setting.")


class NothingToChange(OperationAborted):
    """The change does not apply to this database, usually because it has already been made."""


class PlannedChange(NamedTuple):
    """A change that has been validated but not yet proposed."""

    body: Body
    await_result: Callable[[], str]
    """A function that waits for the proposed change to take effect and returns a message for the
    operator. The message contains a `%(name)s` placeholder for the node ID."""


class Members(Operation):
    name = "members"
    examples = ("raftdjango members",)
    works_with_previous_release = True
    works_on_replica = True
    interrupt_message = NOTHING_CHANGED

    @property
    def command_for_all(self) -> str:
        return "status"

    def run(self) -> None:
        status = wait_until_open(self.alias, timeout_s=self.options.timeout)
        expected = status.get("expected", {})
        self.dialog.report({"members": status["members"], "expected": expected}, indent=2)
        if status["members"]:
            self.dialog.say(format_members(status))
        else:
            self.dialog.warn(
                "This replica could not fetch the member list because no member responded. "
                f"{describe_location(status)} Check the network and the members' "
                "raftnodes, or run this command on a member."
            )


class MemberChange(Operation):
    """Base class for operations that change one member in every database.

    The change is validated against all databases before anything is proposed. If it is invalid for
    any database, no database is changed.
    """

    arguments: ClassVar[Sequence[Argument]] = (NODE,)
    default_databases = ALL_BY_DEFAULT
    works_with_previous_release = True
    audit_message: ClassVar[str]
    """The text to record in the audit trail, with a `{name}` placeholder for the node ID."""

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        """Validate the change against the status of one database, and return the planned change."""
        raise NotImplementedError

    @classmethod
    def applies_to(cls, row: MemberStatus, status: Status) -> bool:
        """Return whether the admin should offer the change for this member."""
        return False

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        if not overview.can_commit(MEMBERS_FORMAT_VERSION):
            return
        for row in overview.members:
            if cls.applies_to(row, overview.status):
                yield cls.offer(row["id"])

    def run(self) -> None:
        name = self.options.node
        changes = self._plan_changes(name)
        # A raftnode closes each database as soon as it is removed from it. A node that removes
        # itself must therefore deliver the audit events to the other members first, and must
        # propose all entries before it waits for any result.
        removes_self = isinstance(self, Remove) and name == get_settings().node_id
        text = self.audit_message.format(name=name)
        asked_by = self.options.asked_by
        for alias in changes:
            record_event(alias, "request", text, node=name, asked_by=asked_by, wait=removes_self)
        for alias, change in changes.items():
            propose(alias, change.body)
        results = [change.await_result() % {"name": name} for change in changes.values()]
        # The databases usually have identical results, so remove duplicates.
        message = "\n".join(dict.fromkeys(results))
        self.dialog.report({"done": message})
        self.dialog.say(message)

    def _plan_changes(self, name: str) -> dict[str, PlannedChange]:
        """Return the planned changes by alias. Raise `NothingToChange` if there are none."""
        changes: dict[str, PlannedChange] = {}
        skip_reasons: list[NothingToChange] = []
        for alias in self.aliases:
            status = wait_for_leader(
                alias, timeout_s=self.options.timeout, format_version=MEMBERS_FORMAT_VERSION
            )
            try:
                changes[alias] = self.plan(alias, status, name)
            except NothingToChange as error:
                skip_reasons.append(error)
        if not changes:
            raise skip_reasons[0]
        return changes

    def wait_for_status(
        self, alias: str, condition: Callable[[Status], object], timeout_s: float | None = None
    ) -> bool:
        """Poll the status until it satisfies `condition`.

        Return False if the wait times out or the raftnode becomes unreachable.
        """
        for _poll in polling(timeout_s or RESULT_TIMEOUT_S):
            try:
                status = get_status(alias, timeout_s=self.options.timeout)
            except Unreachable:
                # This is expected if the local node was removed, because its raftnode then exits.
                return False
            if is_open(status) and condition(status):
                return True
        return False


class Add(MemberChange):
    name = "add"
    examples = ("raftdjango add n4 https://10.0.0.4:7001",)
    arguments = (
        NODE,
        Argument(
            "url", metavar="URL", help="Address of the new raftnode, such as http://10.0.0.4:7001."
        ),
    )
    audit_message = "Requested that {name} be allowed to join."
    button = Button(
        label=_("Add a machine"),
        effect=_(
            "A machine with this ID and address will be allowed to join all databases. When its "
            "raftnode starts, it downloads a snapshot of each database. It becomes a voter once "
            "it has caught up."
        ),
        position=60,
        fields=[
            Field("name", option="node", type="text", label=_("Node ID"), placeholder="n4"),
            Field(
                "url",
                option="url",
                type="url",
                label=_("Raftnode address"),
                placeholder="http://10.0.0.4:7001",
            ),
        ],
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        if overview.can_commit(MEMBERS_FORMAT_VERSION):
            yield cls.offer()

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        if not NAME_PATTERN.fullmatch(name):
            raise OperationAborted(
                gettext("%(name)r is not a valid node ID. Use %(rule)s.")
                % {"name": name, "rule": NAME_RULE}
            )
        if problem := url_problem(self.options.url):
            raise OperationAborted(
                gettext("%(url)r is not a valid node address. %(problem)s")
                % {"url": self.options.url, "problem": problem}
            )
        member_addresses = {row["id"]: row["address"] for row in status["members"]}
        if name in member_addresses:
            raise NothingToChange(
                gettext(
                    "Node %(name)s is already a member. If that machine is permanently lost, "
                    "%(advice)s."
                )
                % {"name": name, "advice": instruction("replace", name)}
            )
        url = self.options.url.rstrip("/")
        for other_name, address in (status["expected"] | member_addresses).items():
            if address == url and other_name != name:
                raise OperationAborted(
                    gettext(
                        "%(url)s is already the address of node %(other)s. Each node must have a "
                        "unique address."
                    )
                    % {"url": url, "other": other_name}
                )
        return PlannedChange(
            ChangeMember(member_id(name, b""), url, role=MemberRole.EXPECTED),
            lambda: gettext("Node %(name)s may now join the cluster. Start its raftnode."),
        )


class Remove(MemberChange):
    """Removes a member, or revokes a machine's permission to join if it has not joined yet."""

    name = "remove"
    examples = ("raftdjango remove n4",)
    audit_message = "Requested the removal of {name}."
    interrupt_message = (
        "The node may have been removed from only some databases. To complete the removal, run "
        "the command again on a machine that stays in the cluster."
    )
    button = Button(
        label=_("Remove"),
        effect=_(
            "%(node)s will be removed from all databases, and its raftnode will exit. The machine "
            "can rejoin only as a new member."
        ),
        position=50,
        is_destructive=True,
    )

    @classmethod
    def applies_to(cls, row: MemberStatus, status: Status) -> bool:
        return _removal_problem(status, row["id"]) is None

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        if overview.can_commit(MEMBERS_FORMAT_VERSION):
            effect = _("%(node)s will no longer be allowed to join.")
            for name in overview.status["expected"]:
                offer = cls.offer(name)
                button = offer.button._replace(effect=effect, is_destructive=False)
                yield offer._replace(button=button)
        yield from super().offers(overview)

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        if name in status["expected"]:
            return PlannedChange(
                ChangeMember(member_id(name, b""), role=MemberRole.GONE),
                lambda: gettext("Node %(name)s is no longer allowed to join."),
            )
        member = _member_row(status, name)["member"]
        if problem := _removal_problem(status, name):
            raise OperationAborted(problem)

        def is_removed(current: Status) -> bool:
            return all(row["member"] != member for row in current["members"])

        def await_result() -> str:
            if self.wait_for_status(alias, is_removed):
                return gettext("Node %(name)s is no longer a member.")
            return gettext("Node %(name)s is being removed.")

        return PlannedChange(ChangeMember(member, role=MemberRole.LEAVING), await_result)


class Replace(MemberChange):
    name = "replace"
    examples = ("raftdjango replace n2",)
    audit_message = "Requested that {name} be replaced with a new machine."
    button = Button(
        label=_("Replace"),
        effect=_(
            "%(node)s will be removed from all databases, and a new machine with the same ID will "
            "be allowed to join. The old machine will not be able to rejoin."
        ),
        position=40,
        is_destructive=True,
        remedy_for=MemberState.DOWN,
    )

    @classmethod
    def applies_to(cls, row: MemberStatus, status: Status) -> bool:
        return row["state"] == MemberState.DOWN

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        address = status["expected"].get(name)
        if address is None:
            address = _member_row(status, name)["address"]
            self._check_not_up(alias, status, name)
        message = gettext(
            "A new machine may now join as %(name)s. Start its raftnode with an empty "
            "DATA_DIR and no database file."
        )
        if any(row["id"] == name and row["wanted"] == "observer" for row in status["members"]):
            # The members table does not record the role of a machine that is only expected.
            message += " " + gettext("Use --join --observer, or the machine will become a voter.")
        return PlannedChange(
            ChangeMember(member_id(name, b""), address, role=MemberRole.EXPECTED), lambda: message
        )

    def _check_not_up(self, alias: str, status: Status, name: str) -> None:
        """Raise `OperationAborted` if the member to be replaced is still up."""

        def is_not_up(current: Status) -> bool:
            states = {row["id"]: row["state"] for row in current["members"]}
            return states.get(name) != MemberState.UP

        # After a machine loses power, it can take this long to be reported as down.
        detection_time_s = silence_timeout_s(get_settings().election_timeout_ms / 1000) + 0.5
        if name == status["node"] or not self.wait_for_status(alias, is_not_up, detection_time_s):
            raise OperationAborted(
                gettext(
                    "Node %(name)s is running and in sync. To replace it with another machine, "
                    "stop its raftnode first."
                )
                % {"name": name}
            )


class Promote(MemberChange):
    name = "promote"
    examples = ("raftdjango promote n4",)
    audit_message = "Requested the promotion of {name} to voter."
    button = Button(
        label=_("Promote to voter"),
        effect=_(
            "%(node)s will become a voter once it has caught up, and will then count towards the "
            "majority."
        ),
        position=20,
    )

    @classmethod
    def applies_to(cls, row: MemberStatus, status: Status) -> bool:
        return row["state"] in SERVING_STATES and row["wanted"] == "observer"

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        row = _member_row(status, name)
        if row["voter"]:
            raise NothingToChange(gettext("Node %(name)s is already a voter.") % {"name": name})

        def await_result() -> str:
            if self.wait_for_status(alias, lambda current: _member_row(current, name)["voter"]):
                return gettext("Node %(name)s is now a voter.")
            return gettext(
                "Node %(name)s will become a voter as soon as it has caught up and enough other "
                "voters are running. To follow its progress, %(advice)s."
            ) % {"name": name, "advice": instruction("status")}

        return PlannedChange(ChangeMember(row["member"], role=MemberRole.VOTER), await_result)


class Transfer(MemberChange):
    name = "transfer"
    examples = ("raftdjango transfer n2 --all",)
    arguments = (
        NODE,
        Argument("--all", action="store_true", help="Transfer leadership of all databases."),
    )
    default_databases = ONE_BY_DEFAULT
    audit_message = "Requested a leadership transfer to {name}."
    button = Button(
        label=_("Make leader"),
        effect=_(
            "%(node)s will become the leader, and will remain the leader until it stops or fails, "
            "or you choose another one. Writes will pause briefly."
        ),
        position=10,
    )

    @property
    def aliases(self) -> list[str]:
        """The databases whose leadership is transferred.

        Each database has its own leader, so unlike a membership change, a transfer applies to only
        one database by default.
        """
        if self.options.all:
            return super().aliases
        selected_in_admin: list[str] = getattr(self.options, "aliases", [])
        return selected_in_admin or [self.alias]

    @property
    def command_for_all(self) -> str:
        return f"transfer {self.options.node} --all"

    @classmethod
    def applies_to(cls, row: MemberStatus, status: Status) -> bool:
        return (
            row["state"] == MemberState.UP and bool(row["voter"]) and row["id"] != status["leader"]
        )

    def plan(self, alias: str, status: Status, name: str) -> PlannedChange:
        row = _member_row(status, name)
        # If the node is the leader already, the entry still exempts the database from balancing.
        if not row["voter"]:
            raise OperationAborted(
                gettext(
                    "Node %(name)s cannot become the leader because it is not a voter. To promote "
                    "it, %(advice)s."
                )
                % {"name": name, "advice": instruction("promote", name)}
            )
        if row["state"] == MemberState.DOWN:
            raise OperationAborted(
                gettext("Node %(name)s is unreachable. Start its raftnode first.") % {"name": name}
            )

        def await_result() -> str:
            if self.wait_for_status(alias, lambda current: current["leader"] == name):
                return gettext("Node %(name)s is now the leader.")
            raise OperationAborted(
                gettext(
                    "Timed out waiting for node %(name)s to become the leader. To investigate, "
                    "%(advice)s."
                )
                % {"name": name, "advice": instruction("status")}
            )

        return PlannedChange(TransferLeadership(row["member"]), await_result)


class AdmitPlain(Operation):
    name = "admit-plain"
    examples = ("raftdjango admit-plain",)
    description = (
        "Lets every member exchange unencrypted messages with nodes that run raftdjango 0.9. "
        "After an hour, the members reject such nodes again as soon as no member runs 0.9."
    )
    accepts_database = False

    def run(self) -> None:
        check_user()
        settings = get_settings()
        # This comes first, so that it also works if this machine cannot reach any other.
        plain_peers.readmit(settings.data_dir)
        rows = get_overview(self.alias).status["members"]
        members = {row["id"]: row["address"] for row in rows} or settings.nodes
        failures = [
            f"Node {name}: {reason}"
            for name, address in members.items()
            if name != settings.node_id and (reason := self._ask(name, address))
        ]
        if failures:
            raise OperationAborted(
                "\n".join(
                    [
                        *failures,
                        "These nodes may still reject unencrypted peers, but the other members "
                        "admit them. Run this command on each of these nodes too, unless that "
                        "node will start with raftdjango 0.9.",
                    ]
                )
            )
        self.dialog.report({"nodes": sorted(members)})
        self.dialog.say(
            "The members now accept unencrypted peers that run raftdjango 0.9. Begin the rollback "
            "within an hour."
        )

    def _ask(self, name: str, address: str) -> str | None:
        """Ask another member to admit such peers, and return the reason if that fails."""
        caller = Caller.of_machine(get_settings(), group_of(self.alias))
        try:
            with caller.member(name, address, self.options.timeout) as member:
                member.call_blocking(AdmitPlainPeers())
        except CallFailed as error:
            return None if error.code == UNKNOWN_CALL else error.detail
        return None


def _member_row(status: Status, name: str) -> MemberStatus:
    """Return the status row of the named member. Raise `NothingToChange` if there is none.

    While a member is being replaced, two rows can have the same name. In that case, prefer the
    member that is not leaving.
    """
    rows = [row for row in status["members"] if row["id"] == name]
    if not rows:
        names = ", ".join(sorted({row["id"] for row in status["members"]}))
        raise NothingToChange(
            gettext("Node %(name)s is not a member. The members are: %(names)s.")
            % {"name": name, "names": names}
        )
    return next((row for row in rows if row["wanted"] != "leaving"), rows[0])


def _removal_problem(status: Status, name: str) -> str | None:
    """Return an error message if removing the member would leave no working majority, or None."""
    members = status["members"]
    other_voters = [row for row in members if row["voter"] and row["id"] != name]
    if not other_voters:
        message = gettext("Node %(name)s is the only voter. Add another voter first.")
        return message % {"name": name}
    unavailable = [row["id"] for row in other_voters if not _can_acknowledge_entries(row)]
    available_count = len(other_voters) - len(unavailable)
    if 2 * available_count > len(other_voters):
        return _pending_removal_problem(_member_row(status, name), other_voters)
    return gettext(
        "Removing %(name)s would leave the cluster without a majority, because these voters are "
        "unreachable or behind: %(unavailable)s. Start or replace them first, or wait until "
        "'%(command)s' shows that they are in sync."
    ) % {
        "name": name,
        "unavailable": ", ".join(sorted(set(unavailable))),
        "command": command("status"),
    }


def _pending_removal_problem(member: MemberStatus, other_voters: list[MemberStatus]) -> str | None:
    """Return an error message if the majority would depend on voters that are already leaving.

    Such a voter may stop at any time.
    """
    if not member["voter"] or not _can_acknowledge_entries(member):
        return None
    available = list(filter(_can_acknowledge_entries, other_voters))
    leaving = sorted(row["id"] for row in available if row["wanted"] == "leaving")
    if 2 * (len(available) - len(leaving)) > len(other_voters):
        return None
    return gettext(
        "Removing %(name)s now could leave the cluster without a majority, because these voters "
        "are still being removed: %(leaving)s. Run this command again when '%(command)s' no "
        "longer lists them."
    ) % {"name": member["id"], "leaving": ", ".join(leaving), "command": command("status")}


def _can_acknowledge_entries(row: MemberStatus) -> bool:
    """Return whether the member can currently help to commit new entries.

    A member that is far behind cannot acknowledge new entries until it has caught up. A member
    marked `is_unreached` still counts, because the leader can reach it even if this node cannot.
    """
    return row["state"] not in {*SILENT_STATES, MemberState.BEHIND} or bool(row["is_unreached"])
