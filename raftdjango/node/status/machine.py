"""Collects machine information for member reports: uptime, versions, sizes and certificate."""

from __future__ import annotations

import math
import os
import shutil
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import SERVING_FILE_VARIABLE
from raftdjango.node.members.versions import versions
from raftdjango.utils import transaction_memory
from raftdjango.utils.files.sqlite_wal import size_with_wal

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.wire.peer_pb2 import MemberReport
    from raftdjango.node.context import Context
    from raftdjango.node.link.http.server import HttpServer

CACHE_TTL_S = 5.0
"""How long the sizes, the spare memory and the result of the certificate check are cached."""


class MachineInfo:
    """Information about this machine, shared by all of its databases."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._started_at = time.monotonic()
        self._versions = versions()
        self._refreshed_at = -math.inf
        self._bytes_by_path: dict[Path, int] = {}
        """A cache of the size of each database."""
        self._spare_memory: int | None = None
        self._certificate_warning = ""

    def describe(self, context: Context, report: MemberReport) -> None:
        """Fill in the fields of a group's report that describe the machine."""
        self._refresh_if_expired()
        report.uptime_s = time.monotonic() - self._started_at
        if serving_file := os.environ.get(SERVING_FILE_VARIABLE):
            report.is_serving = os.path.exists(serving_file)  # noqa: PTH110 - This never raises.
        report.versions.update(self._versions)
        if self._spare_memory is not None:
            report.spare_memory_bytes = self._spare_memory
        bytes_by_path = self._bytes_by_path
        with suppress(OSError):  # This fails during a database replacement or a disk failure.
            # Migrations are checked against the free space, so it is measured for every report.
            report.free_bytes = min(shutil.disk_usage(path).free for path in {*context.directories})
            if context.database not in bytes_by_path:
                bytes_by_path[context.database] = size_with_wal(context.database)
            report.database_bytes = bytes_by_path[context.database]

    def certificate_warning(self) -> str:
        """Return a warning if this node's certificate is invalid or about to expire, or ""."""
        self._refresh_if_expired()
        return self._certificate_warning

    def _refresh_if_expired(self) -> None:
        if time.monotonic() - self._refreshed_at >= CACHE_TTL_S:
            self._refreshed_at = time.monotonic()
            self._bytes_by_path = {}
            self._spare_memory = transaction_memory.spare_memory()
            if (certificate := self._server.certificate) is not None:
                certificate.context()  # Reload the certificate in case it has been renewed.
                self._certificate_warning = certificate.validity().warning()
