"""The four checks. They judge by what has really happened, and not by the product's records."""

from __future__ import annotations

from raftdjango.ops.text.times import format_time

ENABLED = {1, 2, 3, 4}
WATCH_S = 180
WAIT_S = 60
RESTART_S = 80
"""A restart is ordinary if it follows the volume's last successful renewal within this time."""


class Violation(AssertionError):
    def __init__(self, check: int, text: str) -> None:
        super().__init__(f"Check {check}: {text}")


def require(condition, check, text):
    if not condition and check in ENABLED:
        raise Violation(check, text)


def check_one_site(world):
    """Only one site accepts writes for a bucket, unless the other has no way of knowing."""
    writers = [
        (world.acquisitions[container.cluster()], container)
        for site in world.sites
        for container in site.writable
        if container.cluster() in world.acquisitions and not site.is_copy
    ]
    if writers:
        latest = max(acquisition for acquisition, _ in writers)
        for acquisition, container in writers:
            if acquisition is not latest:
                _check_cannot_know(container, latest)


def _check_cannot_know(container, takeover):
    require(
        container.looked_at <= takeover.time,
        1,
        "a replaced site accepts writes although it has reached the bucket",
    )
    marker_times = container.world.marker_times.get(container.cluster(), [])
    require(
        takeover.is_forced
        or not any(0 < takeover.marked_at - time < WATCH_S for time in marker_times),
        1,
        "a site was replaced although it was refreshing its marker",
    )
    if container.started_at > takeover.time + (WATCH_S if takeover.is_forced else 0):
        require(_has_waited(container), 1, "a superseded volume serves without a word")


def _has_waited(container):
    """Return whether a container that serves without the bucket's answer has the right to."""
    has_waited = container.serving_since - container.started_at >= WAIT_S
    is_reported = container.decision.is_unconfirmed
    return container.had_serving_peer or (has_waited and is_reported)


def check_restorer(container, *, is_automatic):
    require(not (is_automatic and container.site.is_preview), 1, "a preview has taken the bucket")


def check_is_no_witness(container):
    """A container that has seen a site alive never takes that site's bucket by itself."""
    has_taken_over = not container.read_published().owner
    require(
        has_taken_over or len(container.volume.witnessed) < 2,
        1,
        "a container restores a site beside which it has run",
    )


def check_container(container):
    is_wrong = container.site.is_copy and container.files.is_claimed
    require(not is_wrong, 1, "a copy of the volumes has claimed the bucket")
    if container.serving_since:
        _check_has_archived_writes(container)
        _check_reports_restore(container)
    else:
        _check_reports_takeover(container)


def _check_reports_restore(container):
    own = container.world.acquisitions.get(container.cluster())
    if own and own.source and not own.is_forced and container.files.is_claimed:
        require(
            container.volume.data.restore[1] == own.last_write_ms or container.site.has_restored,
            1,
            "a restored site does not give the time of its last write",
        )


def _check_reports_takeover(container):
    if not container.files.is_superseded:
        return
    acquisitions = container.world.acquisitions
    latest = max(acquisitions.values())
    if latest.source == container.cluster() and container.looked_at > latest.time:
        require(
            format_time(latest.last_write_ms) in container.decision.reason,
            1,
            "a superseded site does not give the time of the last shared write",
        )


def check_start(container):
    """A site does not start once it knows that it is missing archived writes."""
    volume = container.volume
    is_known = set(volume.findings) <= volume.served_without
    require(
        is_known or container.had_serving_peer or container.follows_restore,
        2,
        "a site has started although it knows that writes are missing",
    )


def check_has_to_wait(container):
    """An ordinary restart does not wait for the bucket."""
    is_ordinary = container.clock.now - container.volume.renewed_at < RESTART_S
    require(not (is_ordinary or container.has_serving_peer()), 3, "a restart waits for the bucket")


def _check_has_archived_writes(container):
    """A site that lacks archived writes reports it."""
    if container.site.is_reverted and container.files.is_claimed and not container.is_compared:
        is_recent = container.started_at - container.volume_ran_at < WATCH_S
        require(is_recent or _has_waited(container), 2, "a reverted volume serves without a word")


def check_last_copies(world):
    """The last copy of a write is never deleted."""
    require(world.acknowledged <= world.stored_writes(), 4, "the last copy of a write is gone")
