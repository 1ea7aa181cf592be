"""Defines `Problem`, the record that represents a problem in reports, the status and the admin.

Reports between members and the JSON status contain a serialized form of the record, from which the
receiver rebuilds it. The text is sent along with the code, so a node can display a problem that is
defined only in a newer release. Decisions depend on the code and the severity, not on the wording.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from raftdjango.conf import database_arguments
from raftdjango.node.problems.kinds import Blocks, ProblemKind, Subject
from raftdjango.utils.manual import help_command
from raftdjango.utils.wording import describe_not_ready, sentence

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import ClusterProblem, MemberProblem
    from raftdjango.node.problems.kinds import Severity


@dataclass(frozen=True, kw_only=True)
class Problem:
    """A description of a problem, the machine and databases that it affects, and the next step."""

    code: str
    """The problem's code. A newer release may send an unknown code."""
    text: str
    """The description for the operator, as one or more complete sentences."""
    next_step: str = ""
    machine: str | None = None
    """The member that has the problem, or None if the problem is not specific to one member."""
    databases: tuple[str, ...] = ()
    """The affected databases, identified by group name in a raftnode and by alias elsewhere."""
    detail: str = ""
    """The description provided by the code that detected the problem. Not included in JSON."""
    subject: str = field(default="", compare=False)
    """The unit, queue or task, if a check can find the problem in several. Not included in JSON."""

    # `ops/health/site_view.py` sets these two fields when it merges the problems of all databases.
    machine_state: str = ""
    """The machine's state, if this problem caused that state and no data is at risk."""
    scope: str = ""
    """A sentence that lists the affected databases, or "" if the text applies to all databases."""

    @classmethod
    def create(
        cls,
        kind: ProblemKind,
        detail: str = "",
        *,
        machine: str | None = None,
        peer: str = "",
        database: str = "",
    ) -> Problem:
        """Create a problem, using the templates of `kind` for the text and the next step.

        `peer` is the machine name to substitute for `{peer}` in the templates.
        """
        values = {"machine": machine or "", "peer": peer, "detail": detail}
        return cls(
            code=kind.code,
            text=sentence(_format_text(kind, values)),
            next_step=_format_next_step(kind, values, database),
            machine=machine,
            databases=(database,) if database else (),
            detail=detail,
        )

    @property
    def kind(self) -> ProblemKind:
        return ProblemKind.from_code(self.code)

    @property
    def severity(self) -> Severity:
        return self.kind.row.severity

    @property
    def manual(self) -> str:
        """The path of this problem's entry in the manual, as the JSON status gives it."""
        return manual_entry(self.code)

    @property
    def help_command(self) -> str:
        """The command that displays this problem's entry in the manual."""
        return help_command(self.code)

    # -- JSON serialization ---------------------------------------------------------------------

    def to_member_json(self) -> MemberProblem:
        """Serialize the problem for a member's row of the status or for a report to a peer."""
        return {"code": self.code, "text": self.text, "next_step": self.next_step}

    def to_health_json(self) -> ClusterProblem:
        """Serialize the problem for the `health` section of the status."""
        return {"member": self.machine, **self.to_member_json(), "manual": self.manual}

    @classmethod
    def from_member_json(cls, data: MemberProblem, machine: str | None, database: str) -> Problem:
        """Rebuild a problem from its JSON form in a member's row of the status."""
        return cls(
            code=data["code"],
            text=data["text"],
            next_step=data["next_step"],
            machine=machine,
            databases=(database,) if database else (),
        )

    @classmethod
    def from_health_json(cls, data: ClusterProblem, database: str = "") -> Problem:
        """Rebuild a problem from its JSON form in the `health` section of the status."""
        return cls.from_member_json(data, data["member"], database)


def _format_next_step(kind: ProblemKind, values: dict[str, str], database: str) -> str:
    step = kind.row.next_step
    if isinstance(step, str):
        return step.format_map(values)
    arguments = database_arguments(database or "default")
    return step(Subject(values["machine"], values["peer"], arguments))


def _format_text(kind: ProblemKind, values: dict[str, str]) -> str:
    if kind.row.text:
        return kind.row.text.format_map(values)
    if Blocks.READINESS in kind.row.blocks:
        return describe_not_ready(values["machine"], values["detail"])
    return "{machine}: {detail}".format_map(values)


def manual_entry(code: str) -> str:
    """Return the path and anchor of the manual entry that explains the problem with this code."""
    return f"docs/troubleshooting.md#{code}".removesuffix("#")
