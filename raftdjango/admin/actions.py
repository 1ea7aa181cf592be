"""Determine which actions the cluster page offers, and run them."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext

from raftdjango.admin import site_backup
from raftdjango.cli.commands.members import Add, MemberChange, Promote, Remove, Replace, Transfer
from raftdjango.cli.commands.repairs import Reject, Resync, Verify
from raftdjango.cli.operation import AdminResult
from raftdjango.conf import backed_up_aliases, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.entries import MEMBERS_FORMAT_VERSION
from raftdjango.node.problems import Severity
from raftdjango.node.status.summary import join_names
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import status_timeout_s
from raftdjango.ops.health.site_view import describe_scope
from raftdjango.ops.health.status import Unreachable

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftdjango.cli.operation import Offer, Operation
    from raftdjango.ops.health.overview import Overview
    from raftdjango.ops.health.site_view import SiteView

OPERATIONS: tuple[type[Operation], ...] = (
    Add,
    Remove,
    Replace,
    Promote,
    Transfer,
    site_backup.Backup,
    Verify,
    Resync,
    Reject,
)
"""The operations that have a button."""
SUBCOMMANDS = {operation.name: operation for operation in OPERATIONS}
SINGLE_DATABASE_SUBCOMMANDS = {"backup", "reject"}
"""Subcommands that run on one database at a time.

Each of them either returns a single file or refers to a single log entry. `site_backup.py`
defines an exception.
"""
RESULT_TIMEOUT_S = 10.0
"""How long a request waits for work that continues in the background, such as a comparison."""
OPERATION_ERRORS = (OperationAborted, Unreachable, ReplicationError)


class Action(NamedTuple):
    """A button, together with the databases for which it is currently available."""

    offer: Offer
    aliases: list[str]
    has_explicit_aliases: bool = False
    """Whether the action's URL lists `aliases` explicitly.

    If the URL does not list them, the action applies to all databases on the page.
    """

    def limited_to(self, aliases: Collection[str]) -> Action:
        """Return a copy of the action that applies only to the given databases."""
        common_aliases = [alias for alias in self.aliases if alias in aliases]
        return self._replace(aliases=common_aliases, has_explicit_aliases=True)


def changes_members(subcommand: str) -> bool:
    """Return whether a subcommand changes the membership, and so always affects all databases."""
    return issubclass(SUBCOMMANDS[subcommand], MemberChange) and subcommand != Transfer.name


def available_offers(overview: Overview) -> list[Offer]:
    """Return the buttons that are currently available for one database from this machine."""
    return [offer for operation in OPERATIONS for offer in operation.offers(overview)]


def site_actions(site: SiteView) -> list[Action]:
    """Return the available actions for a site and its machines, in display order."""
    actions_by_key: dict[tuple[str, str], Action] = {}
    for overview in site.databases:
        for offer in available_offers(overview):
            key = (offer.subcommand, offer.node)
            action = actions_by_key.setdefault(key, Action(offer, []))
            if overview.alias in action.aliases:
                continue
            action.aliases.append(overview.alias)
            # The offers differ if a machine has joined only some of the databases. In that case,
            # show the destructive variant.
            if offer.button.is_destructive:
                actions_by_key[key] = action._replace(offer=offer)
    actions = list(actions_by_key.values())
    if len(site.databases) != 1:
        actions = _actions_for_several_databases(actions, site)
    return sorted(actions, key=lambda action: action.offer.button.position)


def _actions_for_several_databases(actions: list[Action], site: SiteView) -> list[Action]:
    available = []
    for action in actions:
        if site_backup.applies_to(action.offer.subcommand, action.aliases):
            aliases = backed_up_aliases()
            offer = site_backup.SiteBackup.offer_all() if len(aliases) > 1 else action.offer
            available.append(Action(offer, aliases))
        elif _can_span_databases(action, site):
            available.append(_with_led_databases(action, site))
    return available


def _with_led_databases(action: Action, site: SiteView) -> Action:
    """Extend a transfer to the databases that the node already leads, so that it keeps them."""
    if action.offer.subcommand != Transfer.name:
        return action
    aliases = [
        overview.alias
        for overview in site.databases
        if overview.alias in action.aliases or overview.status.get("leader") == action.offer.node
    ]
    return action._replace(aliases=aliases)


def _can_span_databases(action: Action, site: SiteView) -> bool:
    """Return whether an action may be offered as a single button for several databases."""
    offer = action.offer
    if offer.subcommand in SINGLE_DATABASE_SUBCOMMANDS:
        return False
    if offer.button.is_destructive and _has_data_at_risk(offer.node, site):
        return False  # The data at risk must be saved separately for each database.
    if not issubclass(SUBCOMMANDS[offer.subcommand], MemberChange):
        return True
    # A membership change is all or nothing, so every database must accept it.
    return all(_accepts_member_change(overview, action) for overview in site.databases)


def _has_data_at_risk(node: str, site: SiteView) -> bool:
    return any(
        problem.machine == node and problem.severity is Severity.DATA_AT_RISK
        for problem in site.problems
    )


def _accepts_member_change(overview: Overview, action: Action) -> bool:
    if not overview.can_commit(MEMBERS_FORMAT_VERSION):
        return False
    if overview.alias in action.aliases or not action.offer.button.is_destructive:
        return True
    # The action is unavailable for this database, which only matters if the machine is one of the
    # database's members.
    return all(row["id"] != action.offer.node for row in overview.members)


def run_action(subcommand: str, aliases: Sequence[str], **options: Any) -> tuple[AdminResult, bool]:
    """Run a subcommand on each database, stopping at the first failure.

    Return the result and whether the subcommand failed.
    """
    operation_class = SUBCOMMANDS[subcommand]
    if len(aliases) > 1 and site_backup.applies_to(subcommand, aliases):
        operation_class = site_backup.SiteBackup
        aliases = aliases[:1]
    if issubclass(operation_class, MemberChange):
        # A membership change iterates over the databases itself, so run it only once.
        options["aliases"] = list(aliases)
        aliases = aliases[:1]
    results: list[AdminResult] = []
    for alias in aliases:
        try:
            operation_class.check_node_can_run()
            operation = operation_class(alias, Dialog(), timeout=status_timeout_s(), **options)
            results.append(operation.run_in_admin())
        except OPERATION_ERRORS as error:
            sentences = [str(error)]
            if len(aliases) > 1:
                sentences.append(describe_scope([alias]))
            if results:
                completed = join_names(aliases[: len(results)])
                sentences.append(gettext("The action was completed only for %s.") % completed)
            return AdminResult(" ".join(sentences)), True
    if results[0].file is not None:
        return results[0], False
    return _combine_results(dict(zip(aliases, results, strict=True)))


def _combine_results(results: dict[str, AdminResult]) -> tuple[AdminResult, bool]:
    """Wait for each database's result. Return one message, and whether any database failed."""
    deadline = time.monotonic() + RESULT_TIMEOUT_S
    failures: dict[str, list[str]] = {}
    successes: dict[str, list[str]] = {}
    for alias, result in results.items():
        try:
            text = result.await_result(deadline) if result.await_result else None
        except OPERATION_ERRORS as error:
            failures.setdefault(str(error), []).append(alias)
        else:
            successes.setdefault(text or result.text, []).append(alias)
    sentences = []
    for text, aliases in (failures | successes).items():
        sentences.append(text)
        if len(results) > 1:
            sentences.append(_name_databases(aliases))
    return AdminResult(" ".join(sentences)), bool(failures)


def _name_databases(aliases: list[str]) -> str:
    if len(aliases) == 1:
        return describe_scope(aliases)
    if set(aliases) == set(replicated_aliases()):
        return gettext("This applies to all %d databases.") % len(aliases)
    return gettext("This applies to the databases %s.") % join_names(aliases)
