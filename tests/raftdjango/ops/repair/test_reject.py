"""The admin rejects only the entry that the operator has seen."""

from unittest import mock

import pytest

from raftdjango.cli.commands import repairs
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair import reject

ENTRY = {"index": 8, "members": {"n1": "failed"}, "tables": [], "error": "", "restarted": []}


def test_form_must_name_the_stuck_entry(monkeypatch):
    def submit(index):
        repairs.Reject("default", Dialog(), index=index, timeout=1).run_in_admin()

    monkeypatch.setattr(reject, "wait_for_leader", mock.Mock(return_value={"stuck_entry": ENTRY}))
    monkeypatch.setattr(repairs, "reject", mock.Mock())
    for index in ("", "0", "7"):
        with pytest.raises(OperationAborted, match="Nothing was changed"):
            submit(index)
    repairs.reject.assert_not_called()
    submit("8")
    assert repairs.reject.call_args.args == ("default", ENTRY, [])
