"""Patches that let Django's test classes use the scratch databases of `testing/scratch.py`."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from django.db import connections

from raftdjango.testing import runs

if TYPE_CHECKING:
    from collections.abc import Callable


def is_needed() -> bool:
    """Return whether this process has scratch databases."""
    return runs.scratch is not None


def allow_and_isolate_class(add_failures: Any) -> Any:
    """Wrap `_add_databases_failures()`, which runs before a class's `setUpTestData()`."""
    from django.test.testcases import _DatabaseFailure

    @functools.wraps(add_failures.__func__)
    def wrapper(test_class: Any) -> None:
        add_failures.__func__(test_class)
        if runs.scratch is None:
            return
        for alias in runs.scratch.paths.keys() - test_class.databases:
            attributes = vars(connections[alias])
            for name, value in attributes.items():
                if isinstance(value, _DatabaseFailure):
                    # After the tests, Django restores the method from the attribute `wrapped`.
                    attributes[name] = functools.partial(value.wrapped)
                    attributes[name].wrapped = value.wrapped
        test_class.addClassCleanup(runs.scratch.checkpoint())

    return classmethod(wrapper)


def isolate_test(setup_and_call: Callable[..., None]) -> Callable[..., None]:
    """Wrap `_setup_and_call()` to undo a test's writes."""

    @functools.wraps(setup_and_call)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        reset = runs.checkpoint()
        try:
            setup_and_call(*args, **kwargs)
        finally:
            reset()

    return wrapper


def omit_reserved(databases_names: Any) -> Any:
    """Wrap `_databases_names()`, so a reserved database gets no fixtures, transaction or flush."""

    @functools.wraps(databases_names.__func__)
    def wrapper(test_class: Any, *args: Any, **kwargs: Any) -> list[str]:
        aliases = databases_names.__func__(test_class, *args, **kwargs)
        return [alias for alias in aliases if not runs.is_reserved(alias)]

    return classmethod(wrapper)


def separate_worker(run: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `RemoteTestRunner.run()` to give each parallel worker its own scratch databases."""

    @functools.wraps(run)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if runs.scratch is not None:
            runs.scratch.separate_from_parent()
        return run(*args, **kwargs)

    return wrapper


def finish_run(teardown: Callable[..., None]) -> Callable[..., None]:
    """Wrap `DiscoverRunner.teardown_test_environment()` to end the test run."""

    @functools.wraps(teardown)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        teardown(*args, **kwargs)
        runs.finish()

    return wrapper
