"""A cheaper frozen dataclass, for objects that are created on every write."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def immutable(kind: type[T]) -> type[T]:
    """Make a hashable dataclass that is frozen for the type checker, but not at run time.

    The run-time check of a frozen dataclass makes creating an instance four times as slow.
    """
    made: Any = dataclass(slots=True, unsafe_hash=True)(kind)
    made.__dataclass_params__.frozen = True  # Only then can a frozen dataclass inherit from it.
    return made  # type: ignore[no-any-return]
