"""Find out whose files the bucket contains, and take it over when `decision.py` says so."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NoReturn

from raftdjango.formats.archive import markers
from raftdjango.formats.archive.errors import FileLeftBehind
from raftdjango.formats.archive.markers import Marker, Ownership, Takeover
from raftdjango.hosting.container.decision import PREVIOUS_DOMAIN_VARIABLE, Bucket
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.locations import LocationError

if TYPE_CHECKING:
    from raftdjango.hosting.container.machine import Machine

STILL_RUNNING = (
    "Nothing was changed, because the other cluster has just refreshed its marker in the bucket, "
    "so it is running. If this cluster should replace it, stop it, and run the command again."
)


def _read_ownership(machine: Machine) -> Ownership:
    if not machine.has_archive:
        return Ownership()
    return Ownership.read(machine.open_archive(), machine.last_writes)


def read(machine: Machine) -> Bucket:
    """Read the locations. This machine must have caught up with its cluster."""
    cluster = machine.cluster()
    has_site = machine.has_site()
    ownership = _read_ownership(machine)
    last_write_ms = machine.last_writes().get(cluster, 0) if machine.has_archive else 0
    domains = sorted({marker.domain for marker in ownership.markers_of(ownership.owner)})
    if ownership.owner == cluster:
        previous_domain = _find_previous_domain(machine, domains)
        # Until then, the node that has begun the takeover may still withdraw it.
        is_final = has_site or ownership.has_been_refreshed_by(cluster)
        is_own = is_final and not previous_domain
    else:
        previous_domain = ""
        is_own = bool(last_write_ms) and not ownership.successor_of(cluster)
    return Bucket(
        has_site=has_site,
        is_own=is_own,
        owner="" if ownership.owner == cluster else ownership.owner,
        owner_domains=domains,
        domain=machine.domain,
        previous_domain=previous_domain,
        successor=_find_successor(machine, ownership, has_timeline=bool(last_write_ms)),
        shared_until_ms=_find_shared_until_ms(ownership, cluster, last_write_ms),
        occupants=machine.find_occupants(),
        fingerprint=ownership.fingerprint(cluster),
    )


def _find_shared_until_ms(ownership: Ownership, cluster: str, last_write_ms: int) -> int:
    takeover = ownership.takeover_by(ownership.owner)
    # A successor that has restored another cluster's data has none of this cluster's writes.
    has_other_source = takeover is not None and bool(takeover.source)
    return ownership.shared_until_ms(cluster) or (0 if has_other_source else last_write_ms)


def _find_successor(machine: Machine, ownership: Ownership, *, has_timeline: bool) -> str:
    cluster = machine.cluster()
    was_here = has_timeline or ownership.takeover_by(cluster)
    # A copy of the volume that serves another domain has no successor.
    is_same_site = any(m.domain == machine.domain for m in ownership.markers_of(ownership.owner))
    is_replaceable = machine.files.is_superseded or (was_here and is_same_site)
    return ownership.successor_of(cluster) if is_replaceable else ""


def _find_previous_domain(machine: Machine, domains: list[str]) -> str:
    accepted = {machine.domain, machine.variables.get(PREVIOUS_DOMAIN_VARIABLE)}
    return domains[0] if accepted.isdisjoint(domains) else ""


def claim(machine: Machine, found: Bucket) -> bool:
    """Claim the locations, unless another cluster has shown up since they were read."""
    cluster = machine.cluster()
    ownership = _read_ownership(machine)
    if found.is_own and ownership.is_held_by(cluster):
        if takeover := ownership.takeover_by(cluster):
            record_restore(machine, takeover)  # The restore may have been killed at its very end.
    elif machine.has_archive:
        takeover = ownership.plan_takeover(cluster, machine.now())
        if not _take_over(machine, ownership, takeover, found.fingerprint):
            return False
    machine.files.claim()
    return True


def take_over_for_restore(
    machine: Machine, fingerprint: str, *, source: str, last_write_ms: int, is_automatic: bool
) -> Takeover | None:
    """Take over just before a restore commits, or raise `OperationAborted`.

    A download can take long, and the site that was taken for lost may have returned meanwhile.
    `fingerprint` is from the time when the keeper or the operator decided to restore.
    """
    if not machine.has_archive:
        return None
    ownership = _read_ownership(machine)
    takeover = ownership.plan_takeover(machine.cluster(), machine.now())._replace(
        source=source, last_write_ms=last_write_ms, is_automatic=is_automatic
    )
    if not _take_over(machine, ownership, takeover, fingerprint):
        raise OperationAborted(STILL_RUNNING)
    return takeover


def _take_over(machine: Machine, listed: Ownership, takeover: Takeover, fingerprint: str) -> bool:
    if listed.fingerprint(takeover.cluster) != fingerprint:
        return False
    return markers.take_over(machine.open_archive(), listed, takeover, machine.domain)


def keep_marker(machine: Machine, cluster: str) -> NoReturn:
    """Refresh the marker of a cluster whose raftnode is stopped, for as long as it is the owner.

    This neither takes the bucket nor proves that the volume is current, so the gate still decides.
    """
    known: set[Marker] | None = None
    while True:
        try:
            ownership = _read_ownership(machine)
            listed = set(ownership.markers_of(cluster))
            has_peer_refreshed = known is not None and not listed <= known
            known = listed
            if ownership.is_held_by(cluster) and not has_peer_refreshed:
                known.add(markers.add_marker(machine.open_archive(), cluster, machine.domain))
                with suppress(FileLeftBehind):
                    markers.delete_markers(machine.open_archive(), ownership)
        except LocationError as error:
            known = None
            machine.log(f"The marker in the bucket could not be refreshed. {error}")
        machine.sleep(markers.REFRESH_INTERVAL_S)


def record_restore(machine: Machine, takeover: Takeover) -> None:
    """Make all containers report an automatic restore, unless they know of it or of a later one."""
    restored_at = takeover.time_ms / 1000
    if takeover.is_automatic and machine.has_site() and machine.restored_at() < restored_at:
        machine.record_automatic_restore(restored_at, takeover.last_write_ms)


def _identity(machine: Machine) -> str:
    return f"{machine.cluster()} {machine.files.claim_name}"


def record_environment(machine: Machine) -> None:
    """Note in the data that this cluster and its locations do not belong to a preview."""
    if not machine.preview and machine.read_origin() != _identity(machine):
        machine.record_origin(_identity(machine))


def is_preview_of_volume(machine: Machine) -> bool:
    """Return whether this is a preview that has both the volumes and the variables of its site."""
    return bool(machine.preview) and machine.read_origin() == _identity(machine)
