"""A preview shows ordinary values, and never a credential."""

import pytest

from raftdjango.formats.sql.raw_text import RawText
from raftdjango.ops.undo.display import format_value


@pytest.mark.parametrize(
    ("table", "column", "value"),
    [
        ("auth_user", "password", "!unusable"),
        ("shop_account", "Client_Secret", "abc"),
        ("shop_account", "refresh_token", b"abc"),
        ("shop_account", "api_key", "abc"),
        ("authtoken_token", "key", "abc"),
        ("otp_totp_totpdevice", "key", "abc"),
        ("auditlog_logentry", "changes", '{"x": "' + "x" * 99 + ' pbkdf2_sha256$1$salt$hash"}'),
        ("legacy_user", "digest", RawText(b"\xff$2b$12$hash")),
    ],
)
def test_a_credential_is_hidden(table, column, value):
    assert format_value(table, column, value) == "(hidden)"


@pytest.mark.parametrize(
    ("column", "value", "text"),
    [
        ("key", "$5 off", '"$5 off"'),
        ("author", "NULL", '"NULL"'),
        ("footprint", None, "NULL"),
        ("price", 1.0, "1.0"),
        ("data", bytes(1000), "(1,000 bytes)"),
        ("name", RawText(b"\xff"), r'"\xff"'),
        ("body", "x" * 61, f'"{"x" * 60}"...'),
    ],
    ids=lambda value: str(value)[:10],
)
def test_other_values_are_shown(column, value, text):
    assert format_value("shop_setting", column, value) == text
