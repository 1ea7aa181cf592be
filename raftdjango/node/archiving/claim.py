"""The raftnode's part in keeping two sites in containers out of each other's archive.

Every node looks at the markers once a minute, and adds one unless another node has just done so.
The site therefore stays alive for as long as any of its nodes reaches the bucket. Each look proves
that nobody can take the site for lost until the watch has passed. The node archives only while it
has such a proof, and records the proof on its volume, so that a restart need not wait for another.
"""

from __future__ import annotations

import os
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.conf import CLAIM_FILE_VARIABLE
from raftdjango.formats.archive import markers
from raftdjango.formats.archive.markers import Marker, Ownership
from raftdjango.formats.data_dir.claim_files import ClaimFiles, wall_clock

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.archive.markers import LastWrites
    from raftdjango.utils.files.locations import Location


class Claim:
    """The archivers of all groups share this object, but only the main group's calls `renew()`."""

    def __init__(
        self, files: ClaimFiles, domain: str, clock: Callable[[], float] = wall_clock
    ) -> None:
        self.files = files
        self.uncompared_groups: set[str] = set()
        """The groups that may still turn out to be missing archived writes."""
        self._domain = domain
        self._clock = clock
        self._marked_at = 0.0
        """The cluster's marker has changed at this time or later, and had no successor then."""
        self._recorded_at = 0.0
        self._looked_at = 0.0
        self._known_markers: set[Marker] = set()

    def may_write(self) -> bool:
        """Return False while the container cannot tell whether the archive is another site's."""
        return markers.is_recent(self._marked_at, self._clock()) and self.files.is_claimed

    def renew(self, location: Location, cluster: str, last_writes: LastWrites) -> None:
        """Show that the site is alive, or give up the claim if another cluster has replaced it."""
        started_at = self._clock()
        ownership = Ownership.read(location, last_writes)
        if self._is_superseded(ownership, cluster):
            return
        if not ownership.is_held_by(cluster):
            takeover = ownership.plan_takeover(cluster, self._clock())
            if markers.take_over(location, ownership, takeover, self._domain):
                self._confirm(started_at)
            return
        has_changed = not self._known_markers.issuperset(ownership.markers_of(cluster))
        previous_look_at = self._looked_at
        self._known_markers = set(ownership.markers_of(cluster))
        self._looked_at = started_at
        if has_changed and 0 <= started_at - previous_look_at < 1.5 * markers.REFRESH_INTERVAL_S:
            self._confirm(previous_look_at)
        else:
            self._refresh(location, cluster, ownership, last_writes)

    def _refresh(
        self, location: Location, cluster: str, ownership: Ownership, last_writes: LastWrites
    ) -> None:
        started_at = self._clock()
        self._looked_at = 0.0  # After a failure, the new marker would pass for another node's.
        self._known_markers.add(markers.add_marker(location, cluster, self._domain))
        # Unless the previous proof still holds, a takeover may have missed the new marker.
        may_be_late = not markers.is_recent(self._marked_at, self._clock())
        if may_be_late and self._is_superseded(Ownership.read(location, last_writes), cluster):
            return
        self._looked_at = started_at
        self._confirm(started_at)
        markers.delete_markers(location, ownership)

    def _is_superseded(self, ownership: Ownership, cluster: str) -> bool:
        if not ownership.successor_of(cluster):
            return False
        self._marked_at = 0.0
        self.files.supersede(ownership.shared_until_ms(cluster))
        return True

    def _confirm(self, marked_at: float) -> None:
        self._marked_at = marked_at
        self.record()

    def record(self) -> None:
        """Record the proof, but not before the volume is known to have the archived writes."""
        is_checked = self._recorded_at or not self.uncompared_groups
        if is_checked and self._marked_at not in {0, self._recorded_at}:
            self._recorded_at = self._marked_at
            self.files.record_marked_at(self._marked_at)


def of_this_process() -> Claim | None:
    """Return None outside of `raftdjango run`, where the archive is always the site's own."""
    path = os.environ.get(CLAIM_FILE_VARIABLE)
    return _claim_of(path) if path else None


@cache
def _claim_of(path: str) -> Claim:
    return Claim(ClaimFiles.beside(Path(path)), markers.own_domain())
