"""What this package needs to know about a `LockHold`, which owns the sampler."""

from __future__ import annotations

from typing import Protocol


class Hold(Protocol):
    """One period during which a transaction holds the write lock. See `LockHold`."""

    alias: str
    caller: str
    thread_id: int

    @property
    def idle_limit_s(self) -> float: ...

    @property
    def has_ended(self) -> bool: ...
