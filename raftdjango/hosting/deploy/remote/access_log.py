"""Read the proxy's access log in pages, as `inspection.read_log()` reads the journal.

A cursor consists of an inode number and an offset, so it stays valid when Caddy rotates the file.
"""

from __future__ import annotations

import json
import os
import stat
from collections import deque
from contextlib import ExitStack, suppress
from itertools import islice
from typing import IO, TYPE_CHECKING

from . import inspection

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from .inspection import LogEntry
    from .site import Site

SERVICE = "access"


def read(site: Site, options: list[str]) -> list[LogEntry]:
    """Return a page of entries, given journalctl's `--lines`, `--since` or `--after-cursor`."""
    values = dict(option.split("=", 1) for option in options)
    since_s = int(values.get("--since", "@0").removeprefix("@"))
    with ExitStack() as cleanup:
        files = _open_files(site, since_s, cleanup)
        lines: Iterable[tuple[str, bytes]] = _lines_after(files, values.get("--after-cursor", ""))
        if "--lines" in values:
            lines = deque(lines, int(values["--lines"]))
        entries = filter(None, (_parse(cursor, line) for cursor, line in lines))
        recent = (entry for entry in entries if entry["time_us"] >= since_s * 1_000_000)
        return list(islice(recent, inspection.PAGE_SIZE))


def count_errors(site: Site, start_s: float, end_s: float) -> int:
    """Return how many of the requests that were running between two Unix times got an error."""
    with ExitStack() as cleanup:
        lines = _lines_after(_open_files(site, int(start_s), cleanup), "")
        return sum(_has_failed_between(line, start_s, end_s) for _, line in lines)


def _has_failed_between(line: bytes, start_s: float, end_s: float) -> bool:
    if b'"status":5' not in line:  # This is much faster than parsing the whole log.
        return False
    try:
        fields = json.loads(line)
        return bool(start_s <= fields["ts"] <= end_s + fields["duration"])
    except (ValueError, KeyError, TypeError):
        return False


def _open_files(site: Site, since_s: int, cleanup: ExitStack) -> dict[str, IO[bytes]]:
    """Return the files by inode number, oldest first."""
    files: dict[str, IO[bytes]] = {}
    for path in _paths_newest_first(site):
        with suppress(OSError):
            # The site's user owns the directory, and must not make root read other files or hang.
            descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            file = cleanup.enter_context(os.fdopen(descriptor, "rb"))
            status = os.fstat(descriptor)
            if stat.S_ISREG(status.st_mode) and status.st_mtime >= since_s:
                files[str(status.st_ino)] = file
    return dict(reversed(files.items()))


def _paths_newest_first(site: Site) -> Iterator[Path]:
    current = site.access_log_file
    yield current
    # The directory is listed after the current file is open, so a rotation cannot hide a file.
    yield from sorted(current.parent.glob(f"{current.stem}-*{current.suffix}"), reverse=True)


def _lines_after(files: dict[str, IO[bytes]], cursor: str) -> Iterator[tuple[str, bytes]]:
    """Yield each complete line after `cursor`, together with the line's own cursor."""
    inodes = list(files)
    first_inode, _, first_offset = cursor.partition(":")
    if first_inode in files:
        inodes = inodes[inodes.index(first_inode) :]
        files[first_inode].seek(int(first_offset))
    for inode in inodes:
        offset = files[inode].tell()
        for line in files[inode]:
            if not line.endswith(b"\n"):
                break
            offset += len(line)
            yield f"{inode}:{offset}", line


def _parse(cursor: str, line: bytes) -> LogEntry | None:
    """Return None for a corrupt line, which a power failure or a full disk can leave behind."""
    try:
        fields = json.loads(line)
        request = fields["request"]
        visitor = fields.get("visitor") or request["remote_ip"]
        message = (
            f"{visitor} {request['method']} {request['host']}{request['uri']} {fields['status']} "
            f"{fields['size']} B {fields['duration'] * 1000:.0f} ms"
        )
        if visitor != request["remote_ip"]:
            message += f" via {request['remote_ip']}"
        time_us = int(float(fields["ts"]) * 1_000_000)
    except (ValueError, KeyError, TypeError):
        return None
    return {"cursor": cursor, "time_us": time_us, "service": SERVICE, "message": message}
