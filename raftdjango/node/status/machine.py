"""Measures what a member's report says of its machine: uptime, versions, sizes, certificate."""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from raftdjango.node.members.versions import versions

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.link.http.tls import ServerCertificate

MEASURE_S = 5.0
"""How long the figures from the file system, and the certificate's validity, are used again."""


class MachineFacts:
    """The facts about one database on this machine. They outlast a reopening of its group."""

    def __init__(
        self,
        database: Path,
        data_dir: Path,
        *,
        certificate: Callable[[], ServerCertificate | None],
        now: Callable[[], float],
    ) -> None:
        self._database = database
        self._data_dir = data_dir
        self._certificate = certificate
        self._now = now
        self._started_at = now()
        self._versions = versions()
        self._measured_at: float | None = None
        self._sizes: dict[str, int] = {}
        self._certificate_warning = ""

    def facts(self) -> dict[str, Any]:
        """Return the fields of a `MemberReport` that describe the machine."""
        self._measure()
        uptime_s = self._now() - self._started_at
        return {"uptime_s": uptime_s, "versions": self._versions, **self._sizes}

    def certificate_warning(self) -> str:
        """Return why peers refuse this node's certificate or soon will, or ""."""
        self._measure()
        return self._certificate_warning

    def _measure(self) -> None:
        if self._measured_at is not None and self._now() - self._measured_at < MEASURE_S:
            return
        self._measured_at, self._sizes = self._now(), {}
        with suppress(OSError):  # The database is being replaced, or its disk has failed.
            database = self._database.resolve()
            folders = self._data_dir, database.parent
            self._sizes["free_bytes"] = min(shutil.disk_usage(each).free for each in folders)
            # The size of the -wal file says only how long it has once been.
            self._sizes["database_bytes"] = database.stat().st_size
        if (certificate := self._certificate()) is not None:
            certificate.context()  # This reads a renewed certificate.
            self._certificate_warning = certificate.validity().warning()
