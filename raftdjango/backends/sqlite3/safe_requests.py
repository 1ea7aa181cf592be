"""Decides whether a GET, HEAD or OPTIONS request under `ATOMIC_REQUESTS` takes the lock first.

A transaction that reads without the write lock conflicts if it then writes and another transaction
has changed what it read. Its view cannot run again, because it may have had a side effect. A
transaction that takes the lock at its first query does not conflict, but blocks all writers. Each
process therefore predicts from its recent requests which pages will write:

* A request that writes earns its page `CREDIT_PER_WRITE`, and a request that only reads spends one
  credit. A page takes the lock first while it has credit. If a page writes once in a thousand
  requests, about five of those requests take the lock needlessly.
* Each path is a page of its own, because one view may serve a whole site, as in Wagtail.
* The first request for a path uses its view's credit instead, and only such requests change that
  credit. This covers a view such as `/confirm/<token>/`, whose paths never repeat.

The credit is only a hint, so threads change it without a mutex. A wrong prediction causes a wait or
a conflict, but never a wrong result.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

CREDIT_PER_WRITE = 5
CREDIT_MAX = 20
PAGES_MAX = 4096
VIEWS_MAX = 1024

_FIRST_QUOTED_NAME = re.compile(r'[A-Z ]+"([^"]+)"')


@dataclass(slots=True)
class _Record:
    """What this process knows about the recent requests for a page or a view."""

    credit: int = 0
    is_known: bool = False

    def add(self, amount: int) -> None:
        self.credit = max(0, min(self.credit + amount, CREDIT_MAX))
        self.is_known = True


class SafeRequest:
    """One request's transaction on one database.

    Writes to `ignored_tables` cannot conflict with each other, so they earn no credit.
    """

    def __init__(self, alias: str, view_name: str, url: str, ignored_tables: set[str]) -> None:
        # The hash bounds the memory, because visitors choose the length of the URL.
        page = _page_record(hash((alias, view_name, url)))
        self._records = [page] if page.is_known else [page, _view_record(alias, view_name)]
        self._ignored_tables = ignored_tables
        self._has_written = False
        self.locks_first = self._records[-1].credit > 0
        """Whether the transaction takes the write lock as that of a POST request does."""

    def record_write(self, sql: str = "") -> None:
        """Record an attempt to write, whether or not it succeeds."""
        table = _FIRST_QUOTED_NAME.match(sql)
        if not self._has_written and not (table and table[1] in self._ignored_tables):
            self._has_written = True
            for record in self._records:
                record.add(CREDIT_PER_WRITE)

    def finish(self) -> None:
        """Record that the view has returned."""
        if not self._has_written:
            for record in self._records:
                record.add(-1)


@lru_cache(maxsize=PAGES_MAX)
def _page_record(key: int) -> _Record:
    return _Record()


@lru_cache(maxsize=VIEWS_MAX)
def _view_record(alias: str, view_name: str) -> _Record:
    return _Record()


def forget_all() -> None:
    """Return to the state of a new process."""
    _page_record.cache_clear()
    _view_record.cache_clear()
