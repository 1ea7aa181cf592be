"""A blank or quoted variable stops a container."""

import pytest

from raftdjango.hosting.container import variables
from raftdjango.ops.errors import UsageError

MISTAKES = [
    ("RAFTDJANGO_DOMAIN", ""),
    ("RAFTDJANGO_BACKUPS", " "),
    ("RAFTDJANGO_PEERS", ",,"),
    ("RAFTDJANGO_NODE_ID", ""),
    ("RAFTDJANGO_USER", ""),
    ("RAFTDJANGO_IDLE", '"0"'),
    ("RAFTDJANGO_ALLOW_DROP", "'all'"),
    ("RAFTDJANGO_HEARTBEAT_URL", '"https://example.com/ping"'),
]


@pytest.fixture
def lines(monkeypatch):
    lines = []
    monkeypatch.setattr(variables, "log", lines.append)
    return lines


@pytest.mark.parametrize(("name", "value"), MISTAKES)
def test_a_mistake_is_an_error_that_names_the_variable(name, value):
    with pytest.raises(UsageError, match=name):
        variables.check_variables({name: value})


def test_optional_variables_may_be_blank(lines):
    blank = ["RAFTDJANGO_ALLOW_DROP", "RAFTDJANGO_IDLE", "RAFTDJANGO_RECLAIM", "RAFTDJANGO_SECRET"]
    environment = dict.fromkeys(blank, "") | {"RAFTDJANGO_BACKUPS": "none", "OWN": '"json"'}
    variables.check_variables(environment)
    assert lines == []


@pytest.mark.parametrize("name", ["SECRET_KEY", "RAFTDJANGO_SECRET", "AWS_SECRET_ACCESS_KEY"])
def test_a_quoted_secret_does_not_prevent_a_restore_and_is_not_logged(lines, name):
    variables.check_variables({name: '"swordfish"'})
    (line,) = lines
    assert name in line
    assert "swordfish" not in line
