from __future__ import annotations

from types import SimpleNamespace

from raftdjango.client import ids as id_module


def test_ids_sort_by_time_and_never_repeat_whatever_the_clock_does(monkeypatch):
    clock = iter([10, 20, 30, 30, 30, 10])
    monkeypatch.setattr(id_module, "time", SimpleNamespace(time_ns=lambda: next(clock)))
    first, second = id_module.ProposalIds(), id_module.ProposalIds()
    ids = [generator.next() for generator in (first, second, first, second, first, first)]
    assert ids[0] < ids[1] < ids[2]
    assert len(set(ids)) == 6
