"""Finds the buttons for one database or for the whole site, and carries their operations out."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext

from raftdjango.entries import MEMBERS_FORMAT_VERSION
from raftdjango.exceptions import ReplicationError
from raftdjango.node.problems import Severity
from raftdjango.node.status.summary import join_names
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import patience_s
from raftdjango.ops.health.site_view import scope_of
from raftdjango.ops.health.status import Unreachable
from raftdjango.ops.subcommands import OPERATIONS, SUBCOMMANDS, refuse_on_replica
from raftdjango.ops.subcommands.members import MemberChange, Transfer
from raftdjango.ops.subcommands.operation import Dialog, Outcome

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.site_view import Site
    from raftdjango.ops.subcommands.operation import Offer

FOR_ONE_DATABASE = {"backup", "reject"}
"""These verbs send one file, or name one entry."""


class Action(NamedTuple):
    """A button, and the databases in which it can work now."""

    offer: Offer
    aliases: list[str]
    is_chosen: bool = False
    """Whether its link names those databases. Otherwise it is for all of its page."""

    def within(self, aliases: Collection[str]) -> Action:
        """Return the action for only these databases."""
        return self._replace(aliases=[a for a in self.aliases if a in aliases], is_chosen=True)


def changes_members(verb: str) -> bool:
    """Return whether a verb acts on all databases, on whichever page its button stands."""
    return issubclass(SUBCOMMANDS[verb], MemberChange) and verb != Transfer.verb


def offered(overview: Overview) -> list[Offer]:
    """Return the buttons that can work in one database from this machine now."""
    return [offer for operation in OPERATIONS for offer in operation.offers(overview)]


def actions_of(site: Site) -> list[Action]:
    """Return the buttons for the machines of a site, and for the site itself."""
    found: dict[tuple[str, str], Action] = {}
    for overview in site.databases:
        for offer in offered(overview):
            action = found.setdefault(key := (offer.verb, offer.node), Action(offer, []))
            if overview.alias not in action.aliases:
                action.aliases.append(overview.alias)
                if offer.button.is_destructive:  # A machine may have joined only some of them.
                    found[key] = action._replace(offer=offer)
    actions = [each for each in found.values() if len(site.databases) == 1 or _suits(each, site)]
    return sorted(actions, key=lambda action: action.offer.button.position)


def _suits(action: Action, site: Site) -> bool:
    """Return whether one button may stand for several databases."""
    verb, node, button, _ = action.offer
    if verb in FOR_ONE_DATABASE:
        return False
    is_data_at_risk = any(
        problem.machine == node and problem.severity is Severity.DATA_AT_RISK
        for problem in site.problems
    )
    if button.is_destructive and is_data_at_risk:
        return False  # Its writes are saved database by database.
    if not issubclass(SUBCOMMANDS[verb], MemberChange):
        return True
    # If one database refuses a change of members, it is made in none.
    return all(
        each.can_commit(MEMBERS_FORMAT_VERSION)
        and (
            each.alias in action.aliases
            or not button.is_destructive
            or all(row["id"] != node for row in each.members)
        )
        for each in site.databases
    )


def carry_out(verb: str, aliases: Sequence[str], **options: Any) -> tuple[Outcome, bool]:
    """Run an operation in these databases until one refuses. Return the result, and if one has."""
    kind = SUBCOMMANDS[verb]
    if issubclass(kind, MemberChange):  # It goes through the databases by itself.
        aliases, options = aliases[:1], options | {"aliases": list(aliases)}
    outcomes: list[Outcome] = []
    for alias in aliases:
        try:
            refuse_on_replica(kind)
            outcomes.append(kind(alias, Dialog(), timeout=patience_s(), **options).run_in_admin())
        except (OperationAborted, Unreachable, ReplicationError) as refusal:
            words = [str(refusal), scope_of([alias])] if len(aliases) > 1 else [str(refusal)]
            if outcomes:
                words.append(
                    gettext("It was done only in %s.") % join_names(aliases[: len(outcomes)])
                )
            return Outcome(" ".join(words)), True
    if len(aliases) > 1:
        return Outcome(f"{outcomes[0].text} {scope_of(aliases)}"), False
    return outcomes[0], False
