from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from raftdjango.node.status import site_checks
from raftdjango.ops.alerts import monitor, recorder
from raftdjango.ops.health import late_runs
from raftdjango.utils import wall_clock
from tests.raftdjango.ops.alerts.fake_service import Site, run_immediately


@pytest.fixture
def site(settings, tmp_path, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path}
    (tmp_path / "default").mkdir()
    site = Site()
    clock = SimpleNamespace(time=lambda: site.now, monotonic=lambda: site.now)
    monkeypatch.setattr(monitor, "time", clock)
    monkeypatch.setattr(wall_clock, "time", clock)
    monkeypatch.setattr(site_checks, "STALE_AFTER_S", math.inf)  # Files use the real clock.
    monkeypatch.setattr(monitor, "replicated_aliases", lambda: ["default"])
    monkeypatch.setattr(monitor, "get_overview", site.overview)
    monkeypatch.setattr(monitor, "send_to_admins", site.send)
    monkeypatch.setattr(recorder, "start_threads", run_immediately)
    monkeypatch.setattr(late_runs, "_expected_after", {})
    return site
