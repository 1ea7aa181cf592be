"""Says which operations can work on a cluster right now, and carries them out for the admin.

`raftctl` calls the same functions of `raftdjango.ops`. They check again whether they can work,
because the cluster may have changed since an action was offered.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.entries import MEMBERS_LEVEL, RESTORE_LEVEL
from raftdjango.node.status.summary import SERVING, SILENT
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.members import change_membership, check_majority_remains
from raftdjango.ops.overview import TIMEOUT_S
from raftdjango.ops.reject import find_stuck_entry, reject
from raftdjango.ops.resync import begin_resync
from raftdjango.ops.verify import begin_verify
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftdjango.ops.overview import Overview

TEXTS = {
    "transfer": (
        _("Let it lead"),
        _("%(node)s becomes the leader of this database. Writes pause for a moment."),
    ),
    "promote": (
        _("Give it a vote"),
        _("%(node)s gets a vote once it has caught up, and then counts towards the majority."),
    ),
    "resync": (
        _("Resync"),
        _(
            "%(node)s copies another member's database. Changes that only its own database has "
            "are lost, and writes on that machine fail until the copy is there."
        ),
    ),
    "replace": (
        _("Replace"),
        _(
            "%(node)s is removed from all databases, and a new machine of this name may join. The "
            "former machine cannot come back."
        ),
    ),
    "remove": (
        _("Remove"),
        _(
            "%(node)s is removed from all databases. Its raftnode ends, and the machine can only "
            "come back as a new member."
        ),
    ),
    "add": (
        _("Add a machine"),
        _(
            "A machine of this name and address may join all databases. When its raftnode "
            "starts, it gets a copy of them, and a vote once it has caught up."
        ),
    ),
    "verify": (
        _("Compare databases"),
        _(
            "All members compare their tables as of one entry, while the site runs. A member "
            "whose database differs leaves service."
        ),
    ),
    "reject": (
        _("Reject the stuck write"),
        _(
            "All members give up entry %(index)s (tables: %(tables)s). That write changes "
            "nothing, and the later ones go on. Do not do this to a migration that is merely long."
        ),
    ),
}
"""The label of each verb, and what it will do."""
DESTRUCTIVE = frozenset({"resync", "replace", "remove", "reject"})


class Action(NamedTuple):
    """An operation that can work now."""

    verb: str
    node: str
    """The member that it acts on, or "" for the whole cluster."""
    label: str
    effect: str
    """What it will do, in whole sentences."""
    is_destructive: bool
    fields: tuple[str, ...] = ()
    """The inputs that the operator has to give to `carry_out`."""
    hidden: Mapping[str, str] = {}
    """Further arguments for `carry_out`, which say what the operator has seen."""


def offered(overview: Overview) -> list[Action]:
    """Return the actions that can work from this machine now."""
    status = overview.status
    members = [row for row in status["members"] if row.get("wanted") != "leaving"]
    if overview.source is None or not status.get("cluster_id") or "replica" in status:
        return []
    actions = [_action("resync", row["id"]) for row in members if _can_resync(row, members)]
    if not overview.is_local or status["leader"] is None:
        return actions
    if (stuck := status.get("stuck_entry")) is not None:
        if not {"applied", "silent"} & set(stuck["members"].values()):
            tables = ", ".join(stuck["tables"]) or gettext("unknown")
            action = _action("reject", index=stuck["index"], tables=tables)
            actions.append(action._replace(hidden={"index": str(stuck["index"])}))
    elif status.get("ready") and status["health"]["state"] != "read-only":
        actions += _entries(status, members)
    return sorted(actions, key=lambda action: list(TEXTS).index(action.verb))


def _can_resync(member: Mapping[str, Any], members: list[dict[str, Any]]) -> bool:
    has_source = any(row["state"] in SERVING for row in members if row is not member)
    return has_source and member["state"] not in SILENT


def _entries(status: Mapping[str, Any], members: list[dict[str, Any]]) -> Iterator[Action]:
    """Yield the actions that need this machine to commit an entry."""
    if status["level"] >= RESTORE_LEVEL and sum(row["state"] not in SILENT for row in members) > 1:
        yield _action("verify")
    if status["level"] < MEMBERS_LEVEL:
        return
    yield _action("add")._replace(fields=("name", "url"))
    for name in status["expected"]:
        effect = gettext("%(node)s may not join any more.") % {"node": name}
        yield _action("remove", name)._replace(effect=effect, is_destructive=False)
    for row in members:
        name, is_up = row["id"], row["state"] == MemberState.UP
        if is_up and row["voter"] and name != status["leader"]:
            yield _action("transfer", name)
        if row["state"] in SERVING and row["wanted"] == "observer":
            yield _action("promote", name)
        if row["state"] == MemberState.DOWN:
            yield _action("replace", name)
        try:
            check_majority_remains(status, name)
        except CommandRefused:
            continue
        yield _action("remove", name)


def _action(verb: str, node: str = "", **facts: object) -> Action:
    label, effect = TEXTS[verb]
    return Action(verb, node, str(label), effect % {"node": node, **facts}, verb in DESTRUCTIVE)


def carry_out(verb: str, alias: str, node: str, *, asked_by: str, **fields: str) -> str:
    """Carry out an action and return its result. One that takes long is only begun.

    Raise `CommandRefused`, `Unreachable` or `ReplicationError` if it fails.
    """
    options: dict[str, Any] = {"timeout_s": TIMEOUT_S, "asked_by": asked_by}
    match verb:
        case "verify":
            return gettext(
                "The members are comparing their databases as of entry %(index)s. One whose "
                "database differs stops serving, and this page then says why."
            ) % {"index": begin_verify(alias, **options)}
        case "resync":
            begin_resync(alias, node, **options)
            return gettext("Node %(node)s is copying another member's database.") % {"node": node}
        case "reject":
            index = fields.get("index", "")
            if not index.isdecimal() or not int(index):
                raise CommandRefused(gettext("Nothing was changed: no entry was named."))
            entry = find_stuck_entry(alias, int(index), [], timeout_s=TIMEOUT_S)
            reject(alias, entry, [], **options)
            return gettext(
                "Entry %(index)s is rejected. Mend the code that wrote it, or it will come again."
            ) % {"index": index}
        case "add":
            name, url = fields.get("name", "").strip(), fields.get("url", "").strip()
            return change_membership(verb, name, url, **options)
        case "transfer":
            # Each database has a leader of its own, but a machine is a member of all databases.
            return change_membership(verb, node, aliases=[alias], **options)
        case _:
            return change_membership(verb, node, **options)
