"""The files in which a container's volume records what it knows about its bucket.

The container's processes and its raftnode share these files. `hosting/container/decision.py`
explains what follows from them.
"""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from pathlib import Path


def wall_clock() -> float:
    """Return the Unix time. No monotonic clock survives a volume's move to another host."""
    return time.time()  # noqa: TID251


class SmallFiles:
    """The text files of one directory. Each change is atomic."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def read(self, name: str) -> str | None:
        try:
            return (self._directory / name).read_text("utf-8", "replace")
        except FileNotFoundError:
            return None

    def write(self, name: str, text: str, *, is_durable: bool = True) -> None:
        write = durable.write_atomically if is_durable else unsynced.write
        write(self._directory / name, text.encode())

    def remove(self, name: str) -> None:
        durable.remove(self._directory / name)


class ClaimFiles:
    def __init__(self, files: SmallFiles, claim_name: str) -> None:
        self._files = files
        self.claim_name = claim_name
        """Identifies the site's domain and locations."""

    @classmethod
    def beside(cls, claim_file: Path) -> ClaimFiles:
        return cls(SmallFiles(claim_file.parent), claim_file.name)

    @property
    def is_claimed(self) -> bool:
        """Whether this machine may write to the archive and the backups."""
        return self._files.read(self.claim_name) is not None and not self.is_superseded

    @property
    def is_superseded(self) -> bool:
        """Whether another cluster has taken over the bucket that this volume had claimed."""
        return self._files.read(layout.SUPERSEDED) is not None

    @property
    def shared_until_ms(self) -> int:
        """The time of the last write that the successor has too, or 0."""
        return self._read_number(layout.SUPERSEDED)

    def claim(self) -> None:
        self._files.write(self.claim_name, "")
        self._files.remove(layout.SUPERSEDED)
        self._files.remove(layout.FIRST_SEEN)

    def remember_first(self, fingerprint: str) -> str:
        """Return the first fingerprint that this volume has been given for these locations."""
        claim_name, _, first = (self._files.read(layout.FIRST_SEEN) or "").partition(" ")
        if claim_name == self.claim_name:
            return first
        self._files.write(layout.FIRST_SEEN, f"{self.claim_name} {fingerprint}")
        return fingerprint

    def give_up_claim(self) -> None:
        self._files.remove(self.claim_name)

    def supersede(self, shared_until_ms: int) -> None:
        self._files.write(layout.SUPERSEDED, str(shared_until_ms))
        self.record_marked_at(0)
        self.give_up_claim()

    def forget(self) -> None:
        """Remove what the volume knew about data that it no longer has."""
        self.give_up_claim()
        self.record_marked_at(0)
        for name in (layout.SUPERSEDED, layout.SERVED_WITHOUT):
            self._files.remove(name)

    @property
    def marked_at(self) -> float | None:
        """When the cluster's marker last changed, or None if only release 0.8 has run here."""
        if self._files.read(layout.MARKED_AT) is None:
            return None
        return self._read_number(layout.MARKED_AT)

    def record_marked_at(self, marked_at: float) -> None:
        # An older time, or a file that a power failure has emptied, only makes a start wait.
        with suppress(OSError):
            self._files.write(layout.MARKED_AT, str(int(marked_at)), is_durable=False)

    @property
    def served_without(self) -> list[str]:
        return (self._files.read(layout.SERVED_WITHOUT) or "").split()

    def record_served_without(self, timelines: list[str]) -> None:
        with suppress(OSError):  # A full disk must not stop the site.
            self._files.write(layout.SERVED_WITHOUT, "\n".join(timelines))

    def _read_number(self, name: str) -> int:
        text = self._files.read(name) or ""
        return int(text) if text.isdecimal() else 0
