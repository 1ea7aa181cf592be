"""Decorators that say whether `RetryMiddleware` may run a view again."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from django.views.generic import View

if TYPE_CHECKING:
    from collections.abc import Callable

CHOICE_ATTRIBUTE = "retry_on_conflict"

V = TypeVar("V", bound="Callable[..., Any]")


def retry_on_conflict(view: V) -> V:
    """Let `RetryMiddleware` run a view again, for any method. A second run must be harmless.

    It decorates a view function, a class-based view, an APIView or ViewSet, or one of their
    methods.
    """
    return _marked(view, choice=True)


def never_retry(view: V) -> V:
    """Forbid `RetryMiddleware` to run a view function, a view class or one of its methods again."""
    return _marked(view, choice=False)


def _marked(view: V, *, choice: bool) -> V:
    name = "retry_on_conflict" if choice else "never_retry"
    advice = (
        f"@{name} decorates a view function, a class with as_view() (View, APIView, ViewSet) or "
        "one of its methods, and not"
    )
    if not callable(view) or (isinstance(view, type) and not issubclass(view, View)):
        raise TypeError(f"{advice} {view!r}.")
    try:
        # A bound method takes no attributes, but its function does.
        setattr(getattr(view, "__func__", view), CHOICE_ATTRIBUTE, choice)
    except AttributeError as error:
        raise TypeError(f"{advice} {view!r}, which takes no attributes.") from error
    return view


def retry_choice(view: Callable[..., Any], method: str | None) -> bool | None:
    """Return True for `@retry_on_conflict`, False for `@never_retry`, or None for neither.

    For a function from `as_view()`, the function's own decorator counts first, then that of the
    method which handles the request, then that of the class.
    """
    chosen: bool | None = getattr(view, CHOICE_ATTRIBUTE, None)
    cls = getattr(view, "cls", None) or getattr(view, "view_class", None)
    if chosen is not None or cls is None:
        return chosen
    chosen = getattr(_handler(view, cls, (method or "").lower()), CHOICE_ATTRIBUTE, None)
    return getattr(cls, CHOICE_ATTRIBUTE, None) if chosen is None else chosen


def _handler(view: Any, cls: type, method: str) -> Any:
    """Return the method of a view class that handles an HTTP method. HEAD falls back to GET."""
    actions = getattr(view, "actions", None)
    for name in (method, "get") if method == "head" else (method,):
        name = actions.get(name) if actions else name
        handler = getattr(cls, name, None) if name else None
        if handler is not None:
            return handler
    return None
