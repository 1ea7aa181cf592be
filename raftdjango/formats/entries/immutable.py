"""A faster alternative to frozen dataclasses, for objects that are created on every write."""

from __future__ import annotations

from dataclasses import dataclass, fields
from operator import attrgetter
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True)
def immutable(cls: type[T]) -> type[T]:
    """Create a hashable dataclass that is frozen for the type checker but not at run time.

    Enforcing immutability at run time would make creating an instance four times slower. Only
    `__init__()` is generated, because every process would compile each generated method at startup.
    """
    decorated: Any = dataclass(slots=True, eq=False, repr=False)(cls)
    # Mark the class as frozen so that frozen dataclasses can inherit from it.
    decorated.__dataclass_params__.frozen = True
    names = [field.name for field in fields(decorated)]
    values = attrgetter(*names) if names else lambda _: ()

    def is_equal(self: T, other: object) -> Any:
        return values(self) == values(other) if type(other) is type(self) else NotImplemented

    decorated.__eq__ = is_equal
    decorated.__hash__ = lambda self: hash(values(self))
    decorated.__repr__ = _describe
    return decorated  # type: ignore[no-any-return]


def _describe(self: Any) -> str:
    arguments = ", ".join(f"{field.name}={getattr(self, field.name)!r}" for field in fields(self))
    return f"{type(self).__qualname__}({arguments})"
