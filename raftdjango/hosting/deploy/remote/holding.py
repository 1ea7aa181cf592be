"""End a hold as soon as a peer can take the visitors, and record what the hold has cost them."""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypedDict

from . import access_log, durable, probes, proxy_config
from .system import read_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from .site import Site

POLL_INTERVAL_S = 0.25

_began_at: dict[str, float] = {}
_ended_at: dict[str, float] = {}
"""The monotonic times of this process's latest hold, by node."""


class HoldReport(TypedDict):
    """What one machine's visitors have experienced during a hold."""

    duration_s: float
    limit_s: int | None
    """How long the proxy lets a request wait. None if the machine has no proxy."""
    error_count: int | None
    """None if the proxy has no access log."""


def record_start(site: Site) -> None:
    """Note that new requests have to wait from now on."""
    _began_at[site.node] = time.monotonic()
    _ended_at.pop(site.node, None)


def record_end(site: Site) -> None:
    """Note that requests no longer wait, unless that has been noted already."""
    _ended_at.setdefault(site.node, time.monotonic())


@contextmanager
def until_a_peer_serves(site: Site) -> Iterator[None]:
    """Pass the held requests to a peer if one starts to serve during the block.

    Without the hold, the proxy of a machine in maintenance tries its peers, and otherwise sends the
    maintenance page at once. The hold must therefore last for as long as no peer serves.
    """
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.wait(POLL_INTERVAL_S) and site.holding_file.exists():
            if probes.has_peer(site):
                durable.remove(site.holding_file)
                record_end(site)

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        is_over.set()
        watcher.join()  # A late removal must not end the next hold.


def report(site: Site) -> HoldReport | None:
    """Describe the latest hold once. Return None if this process has held no requests."""
    if site.node not in _began_at:
        return None
    began_at = _began_at.pop(site.node)
    ended_at = _ended_at.get(site.node, time.monotonic())
    config = read_text(site.proxy_file) or ""
    error_count = None
    if str(site.access_log_file) in config:
        to_unix_time = time.time_ns() / 1e9 - time.monotonic()
        error_count = access_log.count_errors(
            site, began_at + to_unix_time, ended_at + to_unix_time
        )
    return {
        "duration_s": ended_at - began_at,
        "limit_s": proxy_config.hold_time(config),
        "error_count": error_count,
    }
