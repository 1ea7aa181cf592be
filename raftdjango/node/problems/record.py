"""`Problem`, the record that describes a problem from its detection to the admin page.

Reports between members and the JSON status carry a view of the record, and the receiver rebuilds
the record from that view. The sentences travel with the code, so a node can display a problem that
only a newer release knows. Decisions depend on the code and the severity, never on the wording.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.conf import raftctl
from raftdjango.node.problems.kinds import Blocks, Kind

if TYPE_CHECKING:
    from raftdjango.node.problems.kinds import Severity
    from raftdjango.wire.status import ClusterProblem, MemberProblem


@dataclass(frozen=True, kw_only=True)
class Problem:
    """Something that is wrong, where it is wrong, and what the operator should do about it."""

    code: str
    """The code of a `Kind` or of a newer release. It is empty in a status from release 0.3."""
    text: str
    """What is wrong, as one or more complete sentences."""
    next_step: str = ""
    machine: str | None = None
    """The member that has the problem, or None if the problem belongs to no single member."""
    databases: tuple[str, ...] = ()
    """The affected databases: the group's name on a raftnode, and aliases everywhere else."""
    detail: str = ""
    """The detector's description, which errors and log messages quote. JSON does not carry it."""

    # `ops/health/site_view.py` sets these two fields when it combines the problems of all databases.
    machine_state: str = ""
    """The machine's state, if this problem explains it and the remedy for that state is safe."""
    scope: str = ""
    """A sentence that names the databases. It is empty if the text applies to all of them."""

    @classmethod
    def create(
        cls, kind: Kind, detail: str = "", *, machine: str | None = None, database: str = ""
    ) -> Problem:
        """Return the record of a newly detected problem, worded as the row of its kind says."""
        values = _TemplateValues(database, machine=machine or "", detail=detail)
        return cls(
            code=kind.code,
            text=sentence(_text_template(kind).format_map(values)),
            next_step=kind.row.next_step.format_map(values),
            machine=machine,
            databases=(database,) if database else (),
            detail=detail,
        )

    @property
    def kind(self) -> Kind:
        return Kind.from_code(self.code)

    @property
    def severity(self) -> Severity:
        return self.kind.row.severity

    @property
    def manual(self) -> str:
        """The entry in the manual that explains this problem."""
        return manual_entry(self.code)

    # -- The released JSON ----------------------------------------------------------------------

    def to_member_json(self) -> MemberProblem:
        """Return the view in a member's row of the status. Members report the same three fields."""
        return {"code": self.code, "text": self.text, "next_step": self.next_step}

    def to_health_json(self) -> ClusterProblem:
        """Return the view that is listed under `health` in the status."""
        return {"member": self.machine, **self.to_member_json(), "manual": self.manual}

    @classmethod
    def from_member_json(cls, data: MemberProblem, machine: str | None, database: str) -> Problem:
        """Rebuild the record from the view in a member's row."""
        return cls(
            code=data.get("code", ""),
            text=data["text"],
            next_step=data["next_step"],
            machine=machine,
            databases=(database,) if database else (),
        )

    @classmethod
    def from_health_json(cls, data: ClusterProblem, database: str = "") -> Problem:
        """Rebuild the record from the view under `health`."""
        return cls.from_member_json(data, data["member"], database)


class _TemplateValues(dict[str, str]):
    """The values for a row's templates. Any other name stands for a subcommand of `raftctl`."""

    def __init__(self, database: str, **values: str) -> None:
        super().__init__(values)
        self._database = database

    def __missing__(self, subcommand: str) -> str:
        return raftctl(subcommand, self._database or "default")


def _text_template(kind: Kind) -> str:
    if kind.row.text:
        return kind.row.text
    if Blocks.READINESS in kind.row.blocks:
        return "{machine} is not ready: {detail}"
    return "{machine}: {detail}"


def manual_entry(code: str) -> str:
    """Return the place in the manual that explains the problem with this code."""
    return f"docs/troubleshooting.md#{code}".removesuffix("#")


def sentence(text: object) -> str:
    """Return the text with exactly one period at its end."""
    return f"{text}".rstrip(".") + "."
