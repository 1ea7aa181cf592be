"""View decorators that control whether `RetryMiddleware` may retry a view."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from django.views.generic import View

if TYPE_CHECKING:
    from collections.abc import Callable

RETRY_OVERRIDE_ATTRIBUTE = "retry_on_conflict"

V = TypeVar("V", bound="Callable[..., Any]")


def retry_on_conflict(view: V) -> V:
    """Allow `RetryMiddleware` to retry a view regardless of the HTTP method.

    The view must be safe to run more than once. You can decorate a view function, a class-based
    view (including an APIView or ViewSet), or a method of such a class.
    """
    return _mark_view(view, may_retry=True)


def never_retry(view: V) -> V:
    """Prevent `RetryMiddleware` from retrying a view function, view class or view method."""
    return _mark_view(view, may_retry=False)


def _mark_view(view: V, *, may_retry: bool) -> V:
    name = "retry_on_conflict" if may_retry else "never_retry"
    usage = (
        f"@{name} can only decorate a view function, a class-based view (View, APIView or "
        "ViewSet), or a method of such a class."
    )
    if not callable(view) or (isinstance(view, type) and not issubclass(view, View)):
        raise TypeError(f"{view!r} is not a view. {usage}")
    try:
        # Attributes cannot be set on a bound method, so mark the underlying function instead.
        setattr(getattr(view, "__func__", view), RETRY_OVERRIDE_ATTRIBUTE, may_retry)
    except AttributeError as error:
        raise TypeError(f"{view!r} does not support setting attributes. {usage}") from error
    return view


def retry_override(view: Callable[..., Any], method: str | None) -> bool | None:
    """Return True for `@retry_on_conflict`, False for `@never_retry`, or None if neither is used.

    For a function returned by `as_view()`, a decorator on the function takes precedence, followed
    by a decorator on the handler method, and finally a decorator on the class.
    """
    may_retry: bool | None = getattr(view, RETRY_OVERRIDE_ATTRIBUTE, None)
    view_class = getattr(view, "cls", None) or getattr(view, "view_class", None)
    if may_retry is not None or view_class is None:
        return may_retry
    handler = _find_handler(view, view_class, (method or "").lower())
    may_retry = getattr(handler, RETRY_OVERRIDE_ATTRIBUTE, None)
    return getattr(view_class, RETRY_OVERRIDE_ATTRIBUTE, None) if may_retry is None else may_retry


def _find_handler(view: Any, view_class: type, method: str) -> Any:
    """Return the view class's handler for an HTTP method, or None. HEAD falls back to GET."""
    actions = getattr(view, "actions", None)  # A ViewSet maps HTTP methods to action names.
    http_methods = (method, "get") if method == "head" else (method,)
    for http_method in http_methods:
        name = actions.get(http_method) if actions else http_method
        handler = getattr(view_class, name, None) if name else None
        if handler is not None:
            return handler
    return None
