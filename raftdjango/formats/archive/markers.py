"""The empty files that show which site in containers owns an archive, and that it is still alive.

A running site adds a *marker* every minute, and deletes the previous one. Each has a new name,
because not every storage can replace a file. A cluster that takes the archive over also adds a
*takeover* record, because the bucket may forbid deleting the markers of its predecessor. The names
have all the information, so one listing answers every question.

A bucket has no compare-and-swap, so two clusters exclude each other as in Dekker's algorithm. Each
adds a marker and then lists the markers, so at least one of them sees the other. A cluster that is
taking over then withdraws, and a cluster that finds a takeover stops.

Release 0.8 reads only the names that contain two hyphens, which are those of the markers.
"""

from __future__ import annotations

import hashlib
import io
import re
import secrets
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import quote, unquote

from django.conf import settings

from raftdjango.formats.archive.errors import ArchiveError, FileLeftBehind
from raftdjango.formats.archive.time_index import CLOCK_SKEW_MAX_MS
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES, recovery_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from raftdjango.utils.files.locations import Location

    LastWrites = Callable[[], Mapping[str, int]]
    """Returns the result of `Archive.last_writes()` for the main group."""

DIRECTORY = "_markers"
"""The underscore keeps the name apart from those of the groups."""
REFRESH_INTERVAL_S = 60.0
WATCH_S = 3 * REFRESH_INTERVAL_S
"""A site whose marker has not changed for this long is taken for lost."""

_MARKER_PATTERN = re.compile(r"((?:[0-9a-f]{2})+)-([0-9a-f]+)-(.*)")
# Storage backends that never overwrite files append a suffix if the name is already in use.
_TAKEOVER_PATTERN = re.compile(r"takeover_(\d+)_(\d+)_([0-9a-f]+)_([0-9a-f]*)_(\d+)_([01])(_\w+)?")
_WITHDRAWAL_PATTERN = re.compile(r"withdrawn_([0-9a-f]+)_([0-9a-f]+)(?:_\w+)?")


class Marker(NamedTuple):
    cluster: str
    nonce: str
    domain: str

    @property
    def path(self) -> str:
        return f"{DIRECTORY}/{self.cluster}-{self.nonce}-{quote(self.domain, safe='')}"


class Takeover(NamedTuple):
    """The greater of two takeovers is the later one, whatever the clocks say."""

    generation: int
    time_ms: int
    cluster: str
    source: str = ""
    """The first digits of the cluster whose data this one is about to restore, if any."""
    last_write_ms: int = 0
    """The time up to which that data has the source's writes."""
    is_automatic: bool = False

    @property
    def path(self) -> str:
        words = ["takeover", *self[:-1], int(self.is_automatic)]
        return f"{DIRECTORY}/{'_'.join(map(str, words))}"

    def has_displaced(self, last_write_ms: int) -> bool:
        """Return whether another cluster that last wrote at that time had stopped by then."""
        return last_write_ms <= self.time_ms + CLOCK_SKEW_MAX_MS

    @property
    def nonce(self) -> str:
        """The nonce of the marker that follows this record."""
        return f"{self.time_ms:x}"


def own_domain() -> str:
    """Return the domain by which this site is recognized. A development site may have none."""
    return str(next(iter(settings.ALLOWED_HOSTS), ""))


def is_recent(marked_at: float, now: float) -> bool:
    """Return whether nobody can have taken a site for lost whose marker changed at that time."""
    return 0 <= now - marked_at < WATCH_S


@dataclass(frozen=True)
class Ownership:
    """Whose archive this is, according to one listing. Nothing else reads the markers."""

    owner: str = ""
    is_settled: bool = False
    """Whether the listing alone shows the owner."""
    markers: list[Marker] = field(default_factory=list)
    takeovers: list[Takeover] = field(default_factory=list)
    """Oldest first. Neither this list nor `markers` includes what has been withdrawn."""
    withdrawn: list[Marker] = field(default_factory=list)

    @classmethod
    def read(cls, location: Location, last_writes: LastWrites) -> Ownership:
        names = sorted(location.list(DIRECTORY)[1])
        withdrawals = {match.groups() for match in _matches(_WITHDRAWAL_PATTERN, names)}
        listed = _parse_markers(names)
        markers = [marker for marker in listed if marker[:2] not in withdrawals]
        takeovers = [t for t in _parse_takeovers(names) if (t.cluster, t.nonce) not in withdrawals]
        owner, is_settled = _find_owner(markers, takeovers, last_writes)
        return cls(owner, is_settled, markers, takeovers, sorted({*listed} - {*markers}))

    def markers_of(self, cluster: str) -> list[Marker]:
        return [marker for marker in self.markers if marker.cluster == cluster]

    def takeover_by(self, cluster: str) -> Takeover | None:
        return next((item for item in reversed(self.takeovers) if item.cluster == cluster), None)

    def is_held_by(self, cluster: str) -> bool:
        return self.owner == cluster and self.is_settled

    def has_been_refreshed_by(self, cluster: str) -> bool:
        """Return whether a cluster has a marker that no takeover can withdraw anymore."""
        nonces = {item.nonce for item in self.takeovers}
        return any(marker.nonce not in nonces for marker in self.markers_of(cluster))

    def successor_of(self, cluster: str) -> str:
        """Return the cluster that has replaced one that has used this archive, or ""."""
        if self.owner in {"", cluster}:
            return ""
        # A recovered cluster replaces its predecessor, but only once: the operator may go back.
        is_heir = _was_recovered_from(cluster, self.owner) and not self.takeover_by(cluster)
        return "" if is_heir else self.owner

    def shared_until_ms(self, cluster: str) -> int:
        """Return the time of the last write that a cluster shares with its successor, or 0."""
        for item in reversed(self.takeovers):
            if item.source and (item.cluster == cluster or cluster.startswith(item.source)):
                return item.last_write_ms
        return 0

    def fingerprint(self, cluster: str) -> str:
        """Return a text that changes whenever any other cluster adds a marker."""
        paths = [marker.path for marker in self.markers if marker.cluster != cluster]
        return hashlib.sha256("\n".join(paths).encode()).hexdigest()

    def plan_takeover(self, cluster: str, now: float) -> Takeover:
        generation = max((item.generation for item in self.takeovers), default=0) + 1
        return Takeover(generation, int(1000 * now), cluster)


def _matches(pattern: re.Pattern[str], names: list[str]) -> Iterable[re.Match[str]]:
    return filter(None, map(pattern.fullmatch, names))


def _parse_markers(names: list[str]) -> list[Marker]:
    matches = _matches(_MARKER_PATTERN, names)
    return [Marker(match[1], match[2], unquote(match[3])) for match in matches]


def _parse_takeovers(names: list[str]) -> list[Takeover]:
    return sorted(
        Takeover(int(match[1]), int(match[2]), match[3], match[4], int(match[5]), match[6] == "1")
        for match in _matches(_TAKEOVER_PATTERN, names)
    )


def _find_owner(
    markers: list[Marker], takeovers: list[Takeover], last_writes: LastWrites
) -> tuple[str, bool]:
    clusters = sorted({marker.cluster for marker in markers})
    # A record counts only with a marker, because release 0.8 takes over by deleting the markers.
    if recorded := [item.cluster for item in takeovers if item.cluster in clusters]:
        return recorded[-1], True
    if len(clusters) <= 1:
        return "".join(clusters), True
    # Release 0.8 has taken over, and could not delete the markers.
    times = last_writes()
    return max(clusters, key=lambda cluster: times.get(cluster, 0)), False


def _was_recovered_from(cluster: str, other: str) -> bool:
    has_same_origin = other.endswith(cluster[-2 * ORIGIN_BYTES :])
    counts = [recovery_count(bytes.fromhex(item)) for item in (other, cluster)]
    return has_same_origin and counts[0] < counts[1]


def add_marker(location: Location, cluster: str, domain: str) -> Marker:
    marker = Marker(cluster, secrets.token_hex(4), domain)
    _create(location, marker.path)
    return marker


def delete_markers(location: Location, listed: Ownership) -> None:
    """Delete the markers that were listed before a refresh, so that the newer of two remains.

    Raise `FileLeftBehind` if one of them remains.
    """
    try:
        for marker in [*listed.markers, *listed.withdrawn]:
            location.delete(marker.path)
    except ArchiveError as error:
        raise FileLeftBehind(str(error)) from error


def take_over(location: Location, before: Ownership, takeover: Takeover, domain: str) -> bool:
    """Become the owner, unless another cluster has added a marker since the listing `before`."""
    cluster = takeover.cluster
    # The record comes first, so that nobody sees the marker without it, and deletes the marker.
    _create(location, takeover.path)
    _create(location, Marker(cluster, takeover.nonce, domain).path)
    added = {*Ownership.read(location, dict).markers} - {*before.markers}
    if any(marker.cluster != cluster for marker in added):
        # If this fails, the other cluster stops, and the next attempt restores its later writes.
        _create(location, f"{DIRECTORY}/withdrawn_{cluster}_{takeover.nonce}")
        return False
    with suppress(FileLeftBehind):  # A container of release 0.8 stops once its marker is gone.
        delete_markers(location, before)
    return True


def _create(location: Location, path: str) -> None:
    location.save(path, io.BytesIO(b""))
