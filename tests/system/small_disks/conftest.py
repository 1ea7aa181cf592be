import os
from pathlib import Path

import pytest

from raftdjango.utils.files.temporary import DIRECTORY_VARIABLES


def pytest_collection_modifyitems(items):
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.cluster)
            item.add_marker(pytest.mark.skipif(os.geteuid() != 0, reason="needs root to mount"))


@pytest.fixture(autouse=True)
def no_configured_directory(monkeypatch):
    for variable in DIRECTORY_VARIABLES:
        monkeypatch.delenv(variable, raising=False)
