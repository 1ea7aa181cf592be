"""Consistency levels, which define how up to date the snapshot of a read must be.

`backends/sqlite3/consistent_reads.py` decides whether a read must contact the leader to satisfy
the requested level.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

SECONDS_MAX = 86_400.0
PER_REQUEST = "request"
"""The `DEFAULT_CONSISTENCY` with which reads wait as `sqlite3/read_waits.py` describes."""
LEVEL_SYNTAX = (
    "'request', 'local', 'linearizable', or 'bounded:<seconds>' (for example, 'bounded:0.5')"
)


@dataclass(frozen=True, slots=True)
class Level:
    """A consistency level, which specifies the writes that must be visible to a read."""

    staleness_s: float = math.inf
    """The read must see every write that was committed at least this many seconds earlier."""
    index: int = 0
    """The read must see all log entries up to this index."""
    timeout_s: float | None = None
    """Maximum time to wait for a suitable snapshot. If None, `COMMIT_TIMEOUT_S` is used."""

    @property
    def is_local(self) -> bool:
        """Whether every snapshot satisfies this level."""
        return self.staleness_s == math.inf and not self.index

    def __str__(self) -> str:
        if self.index:
            return f"at least {self.index}"
        if self.is_local:
            return "local"
        return f"bounded by {self.staleness_s:g} s" if self.staleness_s else "linearizable"


def validate_timeout(timeout_s: float | None) -> float | None:
    """Validate and return a read timeout."""
    if timeout_s is not None and not isinstance(timeout_s, int | float):
        raise TypeError(f"timeout_s must be a number of seconds, not {timeout_s!r}.")
    if timeout_s is not None and not 0 < timeout_s <= SECONDS_MAX:
        raise ValueError(
            f"timeout_s must be greater than 0 and at most {SECONDS_MAX:g}, not {timeout_s!r}."
        )
    return timeout_s


def bounded_level(seconds: float, timeout_s: float | None = None) -> Level:
    """Return the level for reads that may lag behind the cluster by at most `seconds`."""
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(
            f"The first argument of bounded() must be a number of seconds, not {seconds!r}. "
            'For example, use bounded(0.5), or bounded(0.5, "default") for a single database.'
        )
    if not 0 < seconds <= SECONDS_MAX:
        raise ValueError(
            f"The number of seconds for bounded() must be greater than 0 and at most "
            f"{SECONDS_MAX:g}, not {seconds!r}. Use linearizable() if reads must never be stale."
        )
    return Level(float(seconds), timeout_s=validate_timeout(timeout_s))


def at_least_level(index: int, timeout_s: float | None = None) -> Level:
    """Return the level for reads that must see all log entries up to `index`."""
    if isinstance(index, str):
        raise TypeError(
            f"The first argument of at_least() must be a log index, not {index!r}. "
            'Use at_least(index), or at_least(index, "default") to specify the database.'
        )
    if isinstance(index, bool) or not isinstance(index, int) or index < 0:
        raise ValueError(f"at_least() requires a non-negative integer log index, not {index!r}.")
    return Level(index=index, timeout_s=validate_timeout(timeout_s))


def linearizable_level(timeout_s: float | None = None) -> Level:
    """Return the level for reads that must see every previously acknowledged write."""
    return Level(0.0, timeout_s=validate_timeout(timeout_s))


@lru_cache(maxsize=16)
def parse_level(text: str) -> Level:
    """Parse a value of `DEFAULT_CONSISTENCY`, or raise `ValueError`."""
    if text in {PER_REQUEST, "local"}:
        return Level()
    if text == "linearizable":
        return linearizable_level()
    name, colon, seconds = text.partition(":")
    if name != "bounded" or not colon:
        raise ValueError(f"The consistency level must be {LEVEL_SYNTAX}, not {text!r}.")
    return bounded_level(float(seconds))
