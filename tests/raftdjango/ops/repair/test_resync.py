"""`raftctl resync` reports success only after a snapshot has replaced the database."""

from __future__ import annotations

from functools import partial
from unittest import mock

import pytest

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair import resync


def test_resync_is_requested_again_after_a_raftnode_restart(monkeypatch):
    restarted = {"ready": True, "from_copy": False, "applied_index": 1, "not_ready_reason": ""}
    copied = restarted | {"from_copy": True, "applied_index": 2}
    monkeypatch.setattr(resync, "get_status", mock.Mock(side_effect=[restarted, copied]))
    monkeypatch.setattr(resync, "_member_address", lambda *_: "")
    monkeypatch.setattr(resync, "_request_resync", begin := mock.Mock())
    assert resync.resync("default", "n1", timeout_s=1, copy_timeout_s=60) == 2
    assert begin.call_count == 2


def test_resync_times_out_only_while_no_snapshot_data_arrives(monkeypatch):
    now = [0.0]
    reports = []
    clock = mock.Mock(monotonic=lambda: now[-1], sleep=lambda _: now.append(now[-1] + 40))
    waiting = {"ready": False, "not_ready_reason": "it waits", "copied_bytes": None}
    copying = [waiting | {"copied_bytes": [done, 9]} for done in range(9)]
    done = {"ready": True, "applied_index": 2, "from_copy": True}
    statuses = [*copying, done, waiting, waiting]
    monkeypatch.setattr(resync, "time", clock)
    monkeypatch.setattr(resync, "get_status", mock.Mock(side_effect=statuses))
    monkeypatch.setattr(resync, "_member_address", lambda *_: "")
    monkeypatch.setattr(resync, "_request_resync", mock.Mock())
    monkeypatch.setattr(resync, "record_event", mock.Mock())
    run = partial(resync.resync, "default", "n1", timeout_s=1, copy_timeout_s=60)
    assert run(progress=lambda *report: reports.append(report)) == 2
    assert reports == [(done, 9) for done in range(9)]
    with pytest.raises(OperationAborted, match="it waits"):
        run()
