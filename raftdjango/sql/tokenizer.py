"""Splits SQL text into tokens, by the rules of `sqlite3GetToken()` in SQLite's tokenize.c.

Tokens are produced on demand and in linear time, so a caller that needs only the first words of a
huge statement pays only for those. Django's placeholder `%s` is two tokens, `%` and `s`.

What a node accepts in a log entry depends on these rules (see `determinism.py`), so they must not
follow the version of SQLite that happens to be installed.
"""

from __future__ import annotations

import re
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.sql.quoting import unquote

if TYPE_CHECKING:
    from collections.abc import Iterator


class TokenKind(Enum):
    """The lexical class of a token."""

    WORD = "word"
    """A keyword, or an identifier without quotes."""
    QUOTED_NAME = "quoted_name"
    """An identifier in double quotes, backticks or square brackets."""
    STRING = "string"
    BLOB = "blob"
    NUMBER = "number"
    PARAMETER = "parameter"
    """`?`, `?1`, `:name`, `@name` or `$name`."""
    OPERATOR = "operator"
    """An operator or a punctuation mark."""
    ILLEGAL = "illegal"
    """Text that SQLite rejects as an unrecognized token."""


class Token(NamedTuple):
    """One token of an SQL text."""

    kind: TokenKind
    text: str
    """The token as it is written, quotes included."""
    start: int
    """The offset of the token in the SQL text."""
    symbol: str
    """The text to compare with keywords and punctuation, such as "SELECT" or "(".

    It is in upper case for an ASCII word, unchanged for an operator, and empty for any other token.
    """

    @property
    def end(self) -> int:
        """The offset of the first character after the token."""
        return self.start + len(self.text)

    @property
    def unquoted(self) -> str:
        """The content of a string or quoted name, or the text of any other token."""
        is_quoted = self.kind is TokenKind.QUOTED_NAME or self.kind is TokenKind.STRING
        return unquote(self.text) if is_quoted else self.text

    @property
    def is_identifier(self) -> bool:
        """Whether the token is a word or a quoted name."""
        return self.kind is TokenKind.WORD or self.kind is TokenKind.QUOTED_NAME


NO_TOKEN = Token(TokenKind.ILLEGAL, "", 0, "")
"""A stand-in for the token before the first or after the last."""

# A group that repeats possessively is atomic too. Before Python 3.11.5, which Debian 12 has not
# reached, an ordinary one keeps what a failed repetition has consumed (CPython's gh-106052).
QUOTED_NAME_PATTERN = r'"[^"]*+(?>""[^"]*+)*+"'
"""A regular expression for a name in double quotes, which is how Django writes every name."""

# Every character beyond ASCII may be part of an identifier. The classes list what is excluded,
# because a range up to U+10FFFF takes 50 times as long to compile.
_FIRST = r"[^\x00-@\[-^`{-\x7f]"
_REST = r"[^\x00-\#%-/:-@\[-^`{-\x7f]"
_NUMBER = r"""(?>0[xX][0-9a-fA-F][0-9a-fA-F_]*
    | (?:\d[\d_]*(?:\.[\d_]*)? | \.\d[\d_]*) (?:[eE][+-]?\d[\d_]*)?)"""
_NAMED_PARAMETER = rf"[$@:\#](?>::)*+{_REST}(?>{_REST}|::)*+"
_TOKEN = re.compile(
    rf"""
    (?>[ \t\n\f\r]\s*+ | \ufeff | --[^\n]*+ | /\*(?:.*?\*/|.+))*+
    (?: (?P<word>(?![xX]'){_FIRST}{_REST}*+)
      | (?P<quoted_name>{QUOTED_NAME_PATTERN} | `[^`]*+(?>``[^`]*+)*+` | \[[^\]]*+\])
      | (?P<operator>->>? | <[=><] | >[=>] | [=!]= | \|\| | [-(),;+*/%=<>|&~] | \.(?!\d))
      | (?P<string>'[^']*+(?>''[^']*+)*+')
      | (?P<number>{_NUMBER}(?!{_REST}))
      | (?P<parameter>\?\d*+ | {_NAMED_PARAMETER}(?:\([^\s)]*+\) | (?!\()))
      | (?P<blob>[xX]'(?>[0-9a-fA-F][0-9a-fA-F])*+')
      | (?P<illegal>['"`\[].* | [xX]'[^']*+'? | {_NUMBER}{_REST}++
          | {_NAMED_PARAMETER}\([^\s)]*+ | [$@:\#](?>::)*+ | .)
      | \Z
    )""",
    re.VERBOSE | re.DOTALL | re.ASCII,
)
_KINDS = {kind.value: kind for kind in TokenKind}


def tokenize(sql: str, start: int = 0) -> Iterator[Token]:
    """Yield the tokens of `sql` from the offset `start`, without comments and white space."""
    for match in _TOKEN.finditer(sql, start):
        group = match.lastgroup
        if group is None:
            return
        text = match[group]
        if group == "word":
            symbol = text.upper() if text.isascii() else ""
        else:
            symbol = text if group == "operator" else ""
        # `Token()` would go through a constructor that is written in Python.
        yield tuple.__new__(Token, (_KINDS[group], text, match.start(group), symbol))


def calls(sql: str) -> Iterator[tuple[Token, bool]]:
    """Yield each token that may name a function or a collation, and whether it is a collation."""
    tokens = [NO_TOKEN, *tokenize(sql), NO_TOKEN]
    for before, token, behind in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if before.symbol == "COLLATE" or (token.is_identifier and behind.symbol == "("):
            yield token, before.symbol == "COLLATE"


@lru_cache(maxsize=1024)
def has_keyword(sql: str, keyword: str) -> bool:
    """Return whether `sql` has the upper-case `keyword` outside quotes and comments.

    The applier reads table definitions with this function, so all releases must give the same
    answer. That is why it keeps two departures from SQLite: a non-ASCII sign such as "€" ends a
    keyword, and a byte order mark directly before a keyword hides it.
    """
    for token in tokenize(sql) if keyword in sql.upper() else ():
        head, following = token.text[: len(keyword)], token.text[len(keyword) :][:1]
        if token.kind is TokenKind.WORD and head.isascii() and head.upper() == keyword:
            has_ended = not following.isalnum() and following not in {"_", "$"}
            if has_ended and not sql.endswith("\ufeff", 0, token.start):
                return True
    return False
