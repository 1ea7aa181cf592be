from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.system.recipes.machines import Network, unsupported_reason


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    """Three machines on which nothing runs yet."""
    if reason := unsupported_reason():
        pytest.skip(reason)
    with closing(Network(tmp_path)) as network:
        network.connect()
        yield network
