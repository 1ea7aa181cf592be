"""Fixtures for pytest. Enable them with `pytest_plugins = ["raftdjango.testing.plugin"]`."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

from raftdjango.testing.faults import Injection, inject

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

__all__ = ["inject_fault"]


@pytest.fixture
def inject_fault() -> Iterator[Callable[..., Injection]]:
    """Provide a function that injects a fault for the rest of the test.

    The function accepts the same arguments as `inject()`, for example
    `inject_fault(conflict, times=2)`.
    """
    with ExitStack() as stack:

        def inject_until_teardown(*args: Any, **kwargs: Any) -> Injection:
            return stack.enter_context(inject(*args, **kwargs))

        yield inject_until_teardown
