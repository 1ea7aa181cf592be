"""The pytest plugin, which isolates tests from each other and provides fixtures for faults.

pytest loads this module through an entry point, even in projects that do not use Django, so it must
not access the settings.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from django.apps import apps

from raftdjango.testing import runs

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator

    from raftdjango.testing.faults import Injection

__all__ = ["inject_fault", "inject_lag"]

_PYTEST_PROGRAMS = ("pytest", "py.test", "pytest/__main__.py")
_RESET: pytest.StashKey[Callable[[], None]] = pytest.StashKey()
"""While a test is running, the function that undoes its writes to the scratch databases."""


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Announce the test run. pytest calls this hook before pytest-django loads the apps."""
    is_main_program = any(map(Path(sys.argv[0]).match, _PYTEST_PROGRAMS))
    if not runs.is_pytest and not is_main_program:
        # A program that calls `pytest.main()` may go on to store real uploads.
        config: Any = pluginmanager.get_plugin("pytestconfig")
        config.add_cleanup(_finish_run)
    runs.is_pytest = True


def _finish_run() -> None:
    runs.is_pytest = False
    runs.finish()


@pytest.fixture(autouse=True)
def _isolate_scratch_databases(request: pytest.FixtureRequest) -> Iterator[None]:
    if apps.ready:
        runs.start_if_testing()  # A `conftest.py` may have loaded this plugin after the apps.
    stash = request.config.stash
    stash[_RESET] = runs.checkpoint()
    yield
    stash[_RESET]()
    del stash[_RESET]


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None]:
    """Keep the writes of a shared fixture that is set up in the middle of a test.

    For example, the first test with the `django_db` marker runs the data migrations.
    """
    yield
    if request.scope != "function" and _RESET in request.config.stash:
        request.config.stash[_RESET] = runs.checkpoint()


@pytest.fixture
def inject_fault() -> Iterator[Callable[..., Injection]]:
    """Provide a function that injects a fault for the rest of the test.

    The function accepts the same arguments as `inject()`, for example
    `inject_fault(conflict, times=2)`.
    """
    from raftdjango.testing.faults import inject

    with ExitStack() as stack:

        def inject_until_teardown(*args: Any, **kwargs: Any) -> Injection:
            return stack.enter_context(inject(*args, **kwargs))

        yield inject_until_teardown


@pytest.fixture
def inject_lag() -> Iterator[Callable[[], None]]:
    """Provide a function that begins `lag()` for the rest of the test."""
    from raftdjango.testing.faults import lag

    with ExitStack() as stack:
        yield lambda: stack.enter_context(lag())
