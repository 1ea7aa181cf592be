"""The effects that a move to SQLite has on a project."""

from __future__ import annotations

from dataclasses import dataclass, field

NAMES_SHOWN_MAX = 8


@dataclass
class Report:
    """The findings about one database. Each finding consists of complete sentences."""

    errors: list[str] = field(default_factory=list)
    """Problems that prevent the copy."""
    changes: list[str] = field(default_factory=list)
    """Existing data that the copy changes or omits."""
    differences: list[str] = field(default_factory=list)
    """Ways in which the project will behave differently."""
    next_steps: list[str] = field(default_factory=list)
    """What the user must do after adopting the file."""
    row_count: int = 0

    @property
    def changes_data(self) -> bool:
        """Whether the copy changes or omits data, and therefore needs the user's consent."""
        return bool(self.changes)

    def lines(self) -> list[str]:
        """Return the report as text, with the most serious findings last."""
        lines = [
            *_section("SQLite behaves differently:", self.differences),
            *_section("After you switch:", self.next_steps),
            *_section("The copy changes or omits data:", self.changes),
            *self.error_lines(),
        ]
        if not self.errors and not self.changes:
            lines.append(f"SQLite keeps every value in {count_of(self.row_count, 'row')}.")
        return lines

    def error_lines(self) -> list[str]:
        """Return only the problems that prevent the copy."""
        return _section("The database cannot be copied until you fix these problems:", self.errors)


def _section(title: str, findings: list[str]) -> list[str]:
    if not findings:
        return []
    return [title, *(f"  * {finding}" for finding in findings)]


def count_of(count: int, noun: str) -> str:
    """Return a phrase such as "1 row" or "2,000 rows"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def abbreviate(names: list[str]) -> str:
    """Join the first few names, and count the rest."""
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    hidden_count = len(names) - NAMES_SHOWN_MAX
    return f"{shown} and {hidden_count} more" if hidden_count > 0 else shown


def describe_error(error: BaseException) -> str:
    """Return an exception's type and the first line of its message."""
    message = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {message}"
