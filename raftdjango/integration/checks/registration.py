"""Registers a check so that its errors stop every command, but its guesses bother nobody."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any, TypeVar

from django.core.checks import register

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.checks import CheckMessage

Check = TypeVar("Check", bound="Callable[..., list[CheckMessage]]")


def register_by_level(*tags: str) -> Callable[[Check], Check]:
    """Report a check's errors in every run, and its warnings only in `check --deploy`."""

    def decorator(check: Check) -> Check:
        register(_select(check, errors=True), *tags)
        register(_select(check, errors=False), *tags, deploy=True)
        return check

    return decorator


def _select(check: Callable[..., list[CheckMessage]], *, errors: bool) -> Any:
    @functools.wraps(check)
    def wrapper(**kwargs: Any) -> list[CheckMessage]:
        return [message for message in check(**kwargs) if message.is_serious() == errors]

    return wrapper
