"""A fixture that creates replicas and closes them after the test."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.raftdjango.node.applier.replica import Replica

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@pytest.fixture
def replica() -> Iterator[Callable[..., Replica]]:
    made: list[Replica] = []

    def make(*schema: str, **options: object) -> Replica:
        made.append(Replica(*schema, **options))  # type: ignore[arg-type]
        return made[-1]

    yield make
    for node in made:
        node.connection.close()
