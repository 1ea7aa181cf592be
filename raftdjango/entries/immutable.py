"""Dataclasses that are made for every write."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def immutable(kind: type[T]) -> type[T]:
    """A frozen dataclass, except that the type checker refuses assignments and Python does not.

    Python's own check makes construction four times as slow.
    """
    made: Any = dataclass(slots=True, unsafe_hash=True)(kind)
    made.__dataclass_params__.frozen = True  # So that frozen dataclasses can derive from it.
    return made  # type: ignore[no-any-return]
