"""The tokenizer splits text where SQLite does."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import apsw
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.tokenizer import TokenKind, has_keyword, tokenize

pytestmark = pytest.mark.extended

FRAGMENTS = [
    *"'\"`[]().,?:@$#-+*/%<>=!|&~^{\\_ \t\n\v\f019aexXä€\u017f\xa0\ufeff",
    *["--", "/*", "*/", "''", "x'", "0x", "::", "1e", "'a'", '"a"', "[a]", "x'0a'", "1.5"],
]
texts = st.lists(st.sampled_from(FRAGMENTS), max_size=10).map("".join)
names = st.text(st.characters(exclude_characters="\0", codec="utf-8"))
examples = settings(max_examples=1_000, deadline=None)


def error_of(sql: str) -> str:
    """Compile the SQL with apsw, which has a recent SQLite regardless of the system's version."""
    with closing(apsw.Connection(":memory:")) as connection:
        try:
            connection.execute(sql)
        except apsw.SQLError as error:
            return str(error).removeprefix("SQLError: ")
    return ""


@examples
@given(texts)
@example("$a(b c)")
@example("x'0'a'")
@example("/*/ a */ 1.e5x")
@example("/*")
def test_each_token_is_the_one_that_sqlite_complains_about(text):
    """Nothing can follow `COMMIT TRANSACTION a`, so SQLite's error quotes the next token."""
    start = 0
    for token in tokenize(text):
        illegal = token.kind is TokenKind.ILLEGAL
        message = 'unrecognized token: "{}"' if illegal else 'near "{}": syntax error'
        # The empty comment ends the name. A space would merge with any whitespace after it.
        assert error_of(f"COMMIT TRANSACTION a/**/{text[start:]}") == message.format(token.text)
        start = token.end
    assert error_of(f"SELECT 1/**/{text[start:]}") == ""


@pytest.mark.parametrize(
    ("kind", "examples"),
    [
        (TokenKind.WORD, "select _a a$1 x größe €"),
        (TokenKind.QUOTED_NAME, '"a" "" `a``b` [a"]'),
        (TokenKind.STRING, "'' 'it''s' '--'"),
        (TokenKind.BLOB, "x'' X'0aFF'"),
        (TokenKind.NUMBER, "1 1. .5 1.5e-3 0xFF 1_000"),
        (TokenKind.PARAMETER, "? ?12 :a @a $a::b(c)"),
        (TokenKind.OPERATOR, "; . ( -> ->> <> != == || << %"),
        (TokenKind.ILLEGAL, "! 1a x'0' : ^ 'open"),
    ],
)
def test_tokens_have_the_expected_kind(kind, examples):
    assert [token[:2] for token in tokenize(examples)] == [
        (kind, text) for text in examples.split()
    ]


def test_only_ascii_words_and_operators_have_a_symbol():
    symbols = [token.symbol for token in tokenize("select \u017felect \"select\" ( '(' ? 1")]
    assert symbols == ["SELECT", "", "", "(", "", "", ""]


@given(names, st.sampled_from("\"`'["))
def test_unquoting_gives_the_name_that_sqlite_reads(name, mark):
    if mark == "[":
        quoted = f"[{name.replace(']', '')}]"
    else:
        quoted = mark + name.replace(mark, mark * 2) + mark
    (token,) = tokenize(quoted)
    with closing(sqlite3.connect(":memory:")) as connection:
        assert connection.execute(f"SELECT 1 AS {quoted}").description[0][0] == token.unquoted


@given(names)
def test_a_quoted_name_is_one_token(name):
    (token,) = tokenize(quote(name))
    assert (token.kind, token.unquoted) == (TokenKind.QUOTED_NAME, name)


@pytest.mark.parametrize("fragment", [" ", "/* ", "[", "'' ", '""', "1", "$a(", "::", "x'", "--\n"])
def test_time_is_linear(fragment):
    """A quadratic algorithm would take hours on this input."""
    sql = fragment * 200_000 + "*/a"
    assert list(tokenize(sql))[-1].end == len(sql)


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("a UNIQUE ON conflict FAIL", True),
        ("a UNIQUE ON/**/Conflict", True),
        ("\"conflict\", [conflict], `conflict`, 'conflict' -- conflict", False),
        ("conflicts, conflict_a, conflict$, conflictä, äconflict, €conflict", False),
        # These two results differ from SQLite's, but match the appliers of all releases.
        ("conflict€", True),
        ("ON \ufeffCONFLICT", False),
    ],
)
def test_has_keyword_matches_only_whole_unquoted_words(sql, expected):
    assert has_keyword(sql, "CONFLICT") is expected
