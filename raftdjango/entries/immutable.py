"""A faster alternative to frozen dataclasses, for objects that are created on every write."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def immutable(cls: type[T]) -> type[T]:
    """Create a hashable dataclass that is frozen for the type checker but not at run time.

    Enforcing immutability at run time would make creating an instance four times slower.
    """
    decorated: Any = dataclass(slots=True, unsafe_hash=True)(cls)
    # Mark the class as frozen so that frozen dataclasses can inherit from it.
    decorated.__dataclass_params__.frozen = True
    return decorated  # type: ignore[no-any-return]
