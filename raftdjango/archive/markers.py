"""The empty files with which a site in containers shows that it is still using its archive.

Each refresh uses a new name, because not every storage can replace a file. The name has all the
information, so one listing answers every question. `hosting/container/bucket.py` reads them.
"""

from __future__ import annotations

import io
import secrets
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote, unquote

from django.conf import settings

from raftdjango.archive.errors import ArchiveError, FileLeftBehind
from raftdjango.data_dir.cluster_id import ORIGIN_BYTES, recovery_count

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.fileio.locations import Location

DIRECTORY = "_markers"
"""The underscore keeps the name apart from those of the groups."""
REFRESH_INTERVAL_S = 60.0


class Marker(NamedTuple):
    cluster: str
    nonce: str
    domain: str

    @property
    def path(self) -> str:
        return f"{DIRECTORY}/{self.cluster}-{self.nonce}-{quote(self.domain, safe='')}"


def own_domain() -> str:
    """Return the domain by which this site is recognized."""
    return str(settings.ALLOWED_HOSTS[0])


def list_markers(location: Location) -> list[Marker]:
    _, names = location.list(DIRECTORY)
    parts = [name.split("-", 2) for name in sorted(names)]
    return [Marker(item[0], item[1], unquote(item[2])) for item in parts if len(item) == 3]


def add_marker(location: Location, cluster_id: bytes) -> None:
    """Add a marker, which tells the cluster's other machines that the location is theirs."""
    marker = Marker(cluster_id.hex(), secrets.token_hex(4), own_domain())
    location.save(marker.path, io.BytesIO(b""))


def find_successor(markers: Sequence[Marker], cluster_id: bytes) -> str:
    """Return the cluster that has deleted this cluster's marker, or "" if there is none."""
    clusters = [marker.cluster for marker in markers]
    if cluster_id.hex() in clusters:
        return ""
    return next((other for other in clusters if not _was_recovered_from(cluster_id, other)), "")


def _was_recovered_from(cluster_id: bytes, other: str) -> bool:
    has_same_origin = other.endswith(cluster_id[-ORIGIN_BYTES:].hex())
    return has_same_origin and recovery_count(bytes.fromhex(other)) < recovery_count(cluster_id)


def replace_markers(location: Location, markers: Sequence[Marker], cluster_id: bytes) -> None:
    """Replace the markers that were listed earlier, so that the newer of two refreshes remains.

    Raise `FileLeftBehind` if the new marker was added, but an earlier marker remains.
    """
    add_marker(location, cluster_id)
    try:
        for marker in markers:
            location.delete(marker.path)
    except ArchiveError as error:
        raise FileLeftBehind(str(error)) from error
