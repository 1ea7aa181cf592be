import pytest

from tests.raftdjango.node.expiry import sites


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch):
    sites.shorten_intervals(monkeypatch)
    sites.keep_deleted_content_by_default(monkeypatch)
    # A real run of barriers is longer, but no different.
    for module in ("node.applier.state_machine", "node.expiry.log"):
        monkeypatch.setattr(f"raftdjango.{module}.PRUNE_INTERVAL_ENTRIES", 16)
