"""Measures what a member's reports say of its machine: uptime, versions, sizes, certificate."""

from __future__ import annotations

import math
import shutil
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.node.members.versions import versions

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.link.http.server import HttpServer
    from raftdjango.wire.peer_pb2 import MemberReport

MEASURE_S = 5.0
"""How long the figures from the file system, and the certificate's validity, are used again."""


class MachineInfo:
    """The facts about this machine, for all of its databases."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._started_at = time.monotonic()
        self._versions = versions()
        self._measured_at = -math.inf
        self._sizes: dict[Path, int] = {}
        """The free bytes by folder, and the size by database."""
        self._certificate_warning = ""

    def describe(self, context: Context, report: MemberReport) -> None:
        """Fill in the fields of a group's report that describe the machine."""
        self._measure()
        report.uptime_s = time.monotonic() - self._started_at
        report.versions.update(self._versions)
        sizes = self._sizes
        with suppress(OSError):  # The database is being replaced, or its disk has failed.
            for directory in {*context.directories} - sizes.keys():
                sizes[directory] = shutil.disk_usage(directory).free
            report.free_bytes = min(sizes[directory] for directory in context.directories)
            if context.database not in sizes:
                # The size of the -wal file says only how long it has once been.
                sizes[context.database] = context.database.stat().st_size
            report.database_bytes = sizes[context.database]

    def certificate_warning(self) -> str:
        """Return why peers refuse this node's certificate or soon will, or ""."""
        self._measure()
        return self._certificate_warning

    def _measure(self) -> None:
        if time.monotonic() - self._measured_at >= MEASURE_S:
            self._measured_at, self._sizes = time.monotonic(), {}
            if (certificate := self._server.certificate) is not None:
                certificate.context()  # This reads a renewed certificate.
                self._certificate_warning = certificate.validity().warning()
