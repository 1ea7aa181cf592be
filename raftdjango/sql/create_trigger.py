"""Reads the parts of a CREATE TRIGGER statement, and edits its WHEN clause."""

from __future__ import annotations

from itertools import pairwise

from raftdjango.sql.tokenizer import NO_TOKEN, Token, tokenize

_VERBS = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "WITH"})


class CreateTrigger:
    """The text of a CREATE TRIGGER statement. Syntax errors are left for SQLite to report."""

    def __init__(self, sql: str) -> None:
        self.sql = sql
        self.tokens = list(tokenize(sql))
        symbols = self._symbols = [token.symbol for token in self.tokens]
        self._head = symbols[: symbols.index("ON")] if "ON" in symbols else []
        # BEGIN may also be the name of a column, but then no statement follows it.
        bodies = (
            at
            for at, (symbol, following) in enumerate(pairwise(symbols))
            if symbol == "BEGIN" and following in _VERBS
        )
        self._begin = next(bodies, len(symbols))

    @property
    def name(self) -> str:
        """The trigger's name."""
        at = self._skip(self._symbols.index("TRIGGER") + 1, "IF", "NOT", "EXISTS")
        return self._token(self._skip_database_name(at)).unquoted

    @property
    def is_instead_of(self) -> bool:
        """Whether the trigger fires instead of a write to a view."""
        return ("INSTEAD", "OF") in pairwise(self._head)

    @property
    def update_of(self) -> set[str] | None:
        """The lower-case tokens between UPDATE and ON, or None if this is no UPDATE trigger."""
        if "UPDATE" not in self._head:
            return None
        tokens = self.tokens[self._head.index("UPDATE") + 1 : len(self._head)]
        return {token.unquoted.lower() for token in tokens}

    @property
    def written_tables(self) -> list[str]:
        """The lower-case names of the tables that the trigger's body writes."""
        symbols, positions = self._symbols, []
        for at in range(self._begin + 1, len(symbols) - 1):
            if symbols[at] == "INTO" or symbols[at - 1 : at + 1] == ["DELETE", "FROM"]:
                positions.append(at + 1)
            elif symbols[at] == "UPDATE" and symbols[at + 1] != "SET":  # DO UPDATE SET names none.
                positions.append(at + (3 if symbols[at + 1] == "OR" else 1))
        return [self._token(at).unquoted.lower() for at in positions]

    def with_condition(self, condition: str) -> str:
        """Return the statement with `condition` added to its WHEN clause."""
        sql, begin = self.sql, self._body_offset
        table = self._skip_database_name(self._symbols.index("ON") + 1)
        when = self._token(self._skip(table + 1, "FOR", "EACH", "ROW"))
        if when.symbol != "WHEN":
            return f"{sql[:begin]}WHEN {condition} {sql[begin:]}"
        # The parenthesis closes on a new line, because the old condition may end in a comment.
        return f"{sql[: when.end]} {condition} AND ({sql[when.end : begin]}\n) {sql[begin:]}"

    def without_condition(self, condition: str) -> str:
        """Return the statement as it was before `with_condition()`, apart from white space."""
        begin = self._body_offset
        head, _, rest = self.sql[:begin].partition(f" {condition} ")
        if not rest:
            return head.removesuffix("WHEN") + self.sql[begin:]
        return head + rest.removeprefix("AND (").removesuffix(") ") + self.sql[begin:]

    @property
    def _body_offset(self) -> int:
        return self.tokens[self._begin].start if self._begin < len(self.tokens) else len(self.sql)

    def _token(self, at: int) -> Token:
        return self.tokens[at] if at < len(self.tokens) else NO_TOKEN

    def _skip(self, at: int, *keywords: str) -> int:
        """Return the position after the keywords if they stand at `at`, and otherwise `at`."""
        end = at + len(keywords)
        return end if self._symbols[at:end] == list(keywords) else at

    def _skip_database_name(self, at: int) -> int:
        return at + 2 if self._token(at + 1).symbol == "." else at
