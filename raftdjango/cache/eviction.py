"""Decides which entries to evict. Transactions and blind writes both follow these decisions.

Reads never write, so the cache cannot know which entries were used recently. When it is full, it
evicts expired entries first, and then the least recently written entries of one *size class*: small
or large, whichever occupies more space. Counters and locks are small, so cached pages cannot evict
them unless small entries fill about half of the cache. Likewise, small entries cannot take all the
space away from large entries.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.cache.marks import Query

PAGE_ROWS = 16
"""Number of candidates for eviction that are fetched per query."""


class Victim(NamedTuple):
    """An entry to evict. `written` distinguishes it from a later entry with the same key."""

    key: str
    size: int
    is_large: int
    written: float
    expires: float | None


class Eviction:
    """Chooses entries of one namespace to evict, without changing the database."""

    def __init__(self, query: Query, namespace: str, now: float) -> None:
        self._query = query
        self._namespace = namespace
        self._now = now
        rows = query(
            "SELECT small_bytes, large_bytes FROM raft_cache_usage WHERE namespace = %s",
            [namespace],
        )
        self.has_totals = bool(rows)
        self._bytes_by_class: list[int] = list(rows[0]) if rows else [0, 0]
        self.expired: list[Victim] = []
        """The chosen entries that have expired, in order of expiry."""
        self.oldest: list[Victim] = []
        """The other chosen entries. Those of each size class are in the order of their writes."""

    @property
    def total_bytes(self) -> int:
        """The size of the namespace without the chosen entries."""
        return sum(self._bytes_by_class)

    def has_expired(self, count: int) -> bool:
        """Return whether at least `count` entries have expired."""
        sql = "SELECT 1 FROM raft_cache WHERE namespace = %s AND expires <= %s LIMIT 1 OFFSET %s"
        return bool(self._query(sql, [self._namespace, self._now, count - 1]))

    def choose(self, target_bytes: int, expired_rows: int) -> bool:
        """Choose entries until the rest fits in `target_bytes`. Call this method only once.

        Up to `expired_rows` expired entries are chosen even if their space is not needed.
        Return False if the stored totals are too high, because rows were deleted with raw SQL.
        """
        if self.total_bytes > 0 and not self._has_entries(self._fuller_class()):
            return False
        for victim in self._candidates("expires <= %s ORDER BY expires", self._now):
            if self.total_bytes <= target_bytes and len(self.expired) >= expired_rows:
                break
            self.expired.append(victim)
            self._bytes_by_class[victim.is_large] -= victim.size
        clauses = "is_large = %s AND ifnull(expires > %s, 1) ORDER BY written"
        by_class = [self._candidates(clauses, is_large, self._now) for is_large in (0, 1)]
        while self.total_bytes > max(0, target_bytes):
            oldest = next(by_class[self._fuller_class()], None)
            if oldest is None:
                return False
            self.oldest.append(oldest)
            self._bytes_by_class[oldest.is_large] -= oldest.size
        return True

    def _fuller_class(self) -> int:
        small_bytes, large_bytes = self._bytes_by_class
        return int(large_bytes >= small_bytes)

    def _has_entries(self, is_large: int) -> bool:
        sql = "SELECT 1 FROM raft_cache WHERE namespace = %s AND is_large = %s LIMIT 1"
        return bool(self._query(sql, [self._namespace, is_large]))

    def _candidates(self, clauses: str, *params: Any) -> Iterator[Victim]:
        sql = (
            "SELECT name, size, is_large, written, expires FROM raft_cache "  # noqa: S608
            f"WHERE namespace = %s AND {clauses} LIMIT %s OFFSET %s"
        )
        offset = 0
        while True:
            limit = max(PAGE_ROWS, offset)  # Growing pages keep the cost of OFFSET linear.
            rows = self._query(sql, [self._namespace, *params, limit, offset])
            yield from map(Victim._make, rows)
            if len(rows) < limit:
                return
            offset += limit
