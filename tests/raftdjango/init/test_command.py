import io

import pytest

from raftdjango.init.dialog import Dialog
from raftdjango.init.errors import InitError
from raftdjango.init.production import parse_machines


def test_machines_get_default_ids():
    assert parse_machines("a, west=b c") == {"n1": "a", "west": "b", "n3": "c"}
    with pytest.raises(InitError, match="Two machines have the id n2"):
        parse_machines("n2=a b")


def test_yes_does_not_answer_a_question_without_a_default(monkeypatch):
    monkeypatch.setattr("sys.stdin", io.StringIO("yes\n"))
    dialog = Dialog(accepts_defaults=True)
    assert not dialog.confirm("Migrate?", "--migrate", default=False)
    with pytest.raises(InitError, match="with --broker-is-empty"):
        dialog.confirm("Is it empty?", "--broker-is-empty", default=None)
    with pytest.raises(InitError, match="with --domain"):
        dialog.ask("Which domain?", "--domain")
