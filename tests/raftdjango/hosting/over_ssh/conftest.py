from contextlib import ExitStack

import pytest

from tests.raftdjango.hosting.over_ssh.machines import start_hosts


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    with ExitStack() as cleanup:
        yield start_hosts(tmp_path, monkeypatch, cleanup)
