"""An SQL tokenizer that follows the rules of sqlite3GetToken() in SQLite's tokenize.c.

Tokens are produced lazily and in linear time, so reading the first few tokens of a huge statement
is cheap. Django's `%s` placeholder is tokenized as two tokens, `%` and `s`.

These rules determine which log entries a node accepts (see `determinism.py`), so they must not
depend on the installed SQLite version.
"""

from __future__ import annotations

import re
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.sql.quoting import unquote

if TYPE_CHECKING:
    from collections.abc import Iterator


class TokenKind(Enum):
    """The lexical class of a token."""

    WORD = "word"
    """A keyword or an unquoted identifier."""
    QUOTED_NAME = "quoted_name"
    """An identifier in double quotes, backticks or square brackets."""
    STRING = "string"
    BLOB = "blob"
    NUMBER = "number"
    PARAMETER = "parameter"
    """A parameter placeholder: `?`, `?1`, `:name`, `@name` or `$name`."""
    OPERATOR = "operator"
    """An operator or a punctuation mark."""
    ILLEGAL = "illegal"
    """Text that SQLite rejects as an unrecognized token."""


class Token(NamedTuple):
    """A single SQL token."""

    kind: TokenKind
    text: str
    """The token's source text, including any quotes."""
    start: int
    """The offset of the token in the SQL text."""
    symbol: str
    """The normalized text for matching keywords and punctuation, such as "SELECT" or "(".

    ASCII words are uppercased and operators are unchanged. For all other tokens, this is empty.
    """

    @property
    def end(self) -> int:
        """The offset of the first character after the token."""
        return self.start + len(self.text)

    @property
    def unquoted(self) -> str:
        """The token's text, with the quotes removed if it is a string or a quoted name."""
        is_quoted = self.kind is TokenKind.QUOTED_NAME or self.kind is TokenKind.STRING
        return unquote(self.text) if is_quoted else self.text

    @property
    def is_identifier(self) -> bool:
        """Whether the token is a word or a quoted name."""
        return self.kind is TokenKind.WORD or self.kind is TokenKind.QUOTED_NAME


NO_TOKEN = Token(TokenKind.ILLEGAL, "", 0, "")
"""Sentinel for a position before the first token or after the last token."""

# Groups with a possessive quantifier are also made atomic to work around CPython bug gh-106052.
# Before Python 3.11.5 (Debian 12 ships an older version), a non-atomic group does not give back the
# characters consumed by a failed repetition.
QUOTED_NAME_PATTERN = r'"[^"]*+(?>""[^"]*+)*+"'
"""Regular expression for a double-quoted identifier, the only form that Django generates."""

# Any non-ASCII character can be part of an identifier. These character classes are negated because
# a range that extends to U+10FFFF takes 50 times as long to compile.
_IDENTIFIER_START = r"[^\x00-@\[-^`{-\x7f]"
_REST = r"[^\x00-\#%-/:-@\[-^`{-\x7f]"
_NUMBER = r"""(?>0[xX][0-9a-fA-F][0-9a-fA-F_]*
    | (?:\d[\d_]*(?:\.[\d_]*)? | \.\d[\d_]*) (?:[eE][+-]?\d[\d_]*)?)"""
_NAMED_PARAMETER = rf"[$@:\#](?>::)*+{_REST}(?>{_REST}|::)*+"
_TOKEN = re.compile(
    rf"""
    (?>[ \t\n\f\r]\s*+ | \ufeff | --[^\n]*+ | /\*(?:.*?\*/|.+))*+
    (?: (?P<word>(?![xX]'){_IDENTIFIER_START}{_REST}*+)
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
_KINDS_BY_GROUP = {kind.value: kind for kind in TokenKind}


def tokenize(sql: str, start: int = 0) -> Iterator[Token]:
    """Yield the tokens of `sql` starting at offset `start`, skipping comments and whitespace."""
    for match in _TOKEN.finditer(sql, start):
        group = match.lastgroup
        if group is None:
            return
        text = match[group]
        if group == "word":
            symbol = text.upper() if text.isascii() else ""
        else:
            symbol = text if group == "operator" else ""
        # For speed, bypass the named tuple's constructor, which is implemented in Python.
        yield tuple.__new__(Token, (_KINDS_BY_GROUP[group], text, match.start(group), symbol))


def functions_and_collations(sql: str) -> Iterator[tuple[Token, bool]]:
    """Yield `(token, is_collation)` for each token that may be a function or collation name."""
    tokens = [NO_TOKEN, *tokenize(sql), NO_TOKEN]
    for previous, token, following in zip(tokens, tokens[1:], tokens[2:], strict=False):
        is_collation = previous.symbol == "COLLATE"
        if is_collation or (token.is_identifier and following.symbol == "("):
            yield token, is_collation


@lru_cache(maxsize=1024)
def has_keyword(sql: str, keyword: str) -> bool:
    """Return whether `sql` contains `keyword` (pass it in uppercase) outside quotes and comments.

    The applier uses this function to inspect table definitions, so its result must not change
    between releases. It therefore preserves two deviations from SQLite's rules: a non-ASCII symbol
    such as "€" terminates a keyword, and a keyword directly after a byte order mark is ignored.
    """
    if keyword not in sql.upper():
        return False
    for token in tokenize(sql):
        prefix = token.text[: len(keyword)]
        if token.kind is TokenKind.WORD and prefix.isascii() and prefix.upper() == keyword:
            next_character = token.text[len(keyword) : len(keyword) + 1]
            is_whole_word = not next_character.isalnum() and next_character not in {"_", "$"}
            if is_whole_word and not sql.endswith("\ufeff", 0, token.start):
                return True
    return False
