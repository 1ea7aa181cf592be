"""Track the current shard.

The current shard is stored in a context variable, so it propagates to asyncio tasks and to
asgiref's threads. Generators do not have their own context, so if a generator yields inside a
`with shard(...)` block, that shard remains current in the calling code. Only a context manager or a
test fixture does so on purpose, so in any other case the caller's queries raise an error.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import is_shard

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import FrameType


class _Selection(NamedTuple):
    owner: object
    alias: str | None
    definition: FrameType | None
    """The result of `_running_definition()` when the shard was selected."""
    generator: FrameType | None
    """The generator that contains the block, unless it is a context manager or a fixture."""


_selections: ContextVar[tuple[_Selection, ...]] = ContextVar("raftdjango_shards", default=())
"""Stack of active shard selections. The last item determines the current shard."""


class NoShardChosen(RuntimeError):
    """Raised when an operation requires a current shard but no shard is selected."""


def current_shard_or_none() -> str | None:
    """Return the alias of the current shard, or None if no shard is selected."""
    selections = _selections.get()
    return selections[-1].alias if selections else None


def current_shard() -> str:
    """Return the alias of the current shard. Raise `NoShardChosen` if there is none."""
    return require_shard("current_shard()")


def require_shard(required_by: str) -> str:
    """Return the alias of the current shard. Raise `NoShardChosen` if there is none.

    `required_by` is the name of the function or model that the error message refers to.
    """
    alias = current_shard_or_none()
    if alias is None:
        raise NoShardChosen(
            f"{required_by} requires a shard, but no shard is chosen. Wrap the code in "
            "`with shard(key):`, use a ShardMiddleware to choose a shard for each request, or "
            "specify the shard with .using(alias)."
        )
    generator = _selections.get()[-1].generator
    if generator is not None and generator.f_back is None:  # A suspended frame has no caller.
        raise NoShardChosen(
            f"{required_by} requires a shard, but {generator.f_code.co_qualname}() has yielded "
            f"inside a `with shard(key):` block, which has left {alias!r} selected in its caller. "
            "Move the `yield` out of that block, or specify the shard with .using(alias)."
        )
    return ensure_configured(alias)


def shard_of_new_queryset() -> str | None:
    """Return the shard for which a queryset is being built, or None if it is not for any one shard.

    Django imports views and forms during the first request that needs them, and apps cache the form
    classes that they generate. The querysets in those classes then serve every shard.
    """
    selections = _selections.get()
    if not selections or selections[-1].alias is None:
        return None
    definition = _running_definition()
    if definition is not None and definition is not selections[-1].definition:
        return None
    return selections[-1].alias


def _running_definition() -> FrameType | None:
    """Return the innermost frame that is importing a module or creating a model form's fields."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        code = frame.f_code
        if code.co_name == "fields_for_model" or code.co_filename.startswith("<frozen importlib"):
            break
        frame = frame.f_back
    return frame


def _is_ordinary_generator(frame: FrameType) -> bool:
    """Return whether a frame belongs to a generator that is not a context manager or a fixture."""
    caller = frame
    while caller.f_code.co_flags & inspect.CO_GENERATOR and caller.f_back is not None:
        caller = caller.f_back
    package = caller.f_globals.get("__name__", "").partition(".")[0]
    return caller is not frame and package not in {"contextlib", "_pytest"}


def ensure_configured(alias: str) -> str:
    """Return `alias`, or raise `ImproperlyConfigured` if it is not a shard in `DATABASES`.

    The alias may have been assigned by another machine that is configured with more shards.
    """
    if not is_shard(alias):
        raise ImproperlyConfigured(
            f"The data is in shard {alias!r}, which is missing from this process's DATABASES "
            "setting. Pass the same count to shard_databases() as on the other machines, then "
            "restart the raftnode and this process. The number of shards can never be reduced."
        )
    return alias


def enter(alias: str | None, owner: object, frame: FrameType | None = None) -> None:
    """Set the current shard until `leave(owner)` is called. Pass None to select no shard.

    `frame` is the frame of the project's `with` statement.
    """
    generator = frame if frame is not None and _is_ordinary_generator(frame) else None
    selection = _Selection(owner, alias, _running_definition(), generator)
    _selections.set((*_selections.get(), selection))


def leave(owner: object) -> None:
    """Remove the most recent shard selection made by `owner`.

    The selection is not necessarily at the top of the stack, because a generator can exit its
    `with` block after the calling code has entered another block.
    """
    selections = _selections.get()
    indexes = [index for index, selection in enumerate(selections) if selection.owner is owner]
    if indexes:
        last_index = indexes[-1]
        _selections.set(selections[:last_index] + selections[last_index + 1 :])


@contextmanager
def using_shard(alias: str | None) -> Iterator[None]:
    """Set the current shard for the duration of a `with` block. Pass None to select no shard."""
    owner = object()
    enter(alias, owner)
    try:
        yield
    finally:
        leave(owner)
