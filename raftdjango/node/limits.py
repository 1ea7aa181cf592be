"""The bounds of a raftnode. Work that would exceed one is refused as busy, never queued."""

from __future__ import annotations

WAITING_PROPOSALS_MAX = 8192
"""The most proposals of this node's own workers that may wait for their outcome."""
WAITING_BYTES_MAX = 256 * 1024 * 1024
"""The most bytes of waiting proposals. A single proposal always fits, however large it is."""

RECENT_IDS_MAX = 16384
"""The most proposal ids that a leader remembers, so that it does not append a retry again."""

LOG_QUEUE_BYTES_MAX = 128 * 1024 * 1024
"""The most bytes of entries that may wait for the log writer. Above it, a leader refuses proposals
as busy and a follower drops the entries that it receives.
"""
APPLY_QUEUE_BYTES_MAX = 128 * 1024 * 1024
"""The same bound for committed entries that wait for the applier."""
APPLY_BATCH_ENTRIES_MAX = 512
"""The most entries in one call of the applier, which holds SQLite's write lock for that time."""
APPLY_BATCH_BYTES_MAX = 4 * 1024 * 1024

WORKER_CONNECTIONS_MAX = 2048
"""The most connections to one group's worker socket."""
WORKER_FRAME_OVERHEAD = 64 * 1024
"""The bytes that a frame may have in addition to a command of the largest size."""
WORKER_INPUT_BYTES_MAX = 256 * 1024 * 1024
"""The most bytes of incomplete frames on all connections. One large frame always fits."""
WORKER_REQUESTS_MAX = 256
"""The most unanswered requests on one connection."""

REFRESHES_MAX = 8192
"""The most reads that may wait for a read index. They share rounds, so each is only a callback."""
HELD_FORWARDS_MAX = 4096
"""The most forwarded proposals that a leader holds back for a lock. It refuses more as busy."""
HELD_BYTES_MAX = 64 * 1024 * 1024
"""The most bytes of forwarded proposals that are held back."""
TRANSFER_S = 2.0
"""How long a leader waits for another node to take over."""
DRAIN_S = 2.0
"""How long a clean stop or a handover waits for the holder of the write lock, and how long a clean
stop waits for pending proposals.
"""
READY_LAG_MAX = 10_000
"""The most committed entries that a ready node may still have to apply."""

DISK_STALL_S = 5.0
"""A node is not ready while a write to its log has been running for longer than this."""

LOG_COMPACT_BYTES = 32 * 1024 * 1024
"""The log is compacted when this many of its bytes are no longer needed."""
LOG_HELD_UP_BYTES = 64 * 1024 * 1024
"""When this many bytes are kept only for a lagging member, the status names that member."""
LOG_KEPT_BYTES = 128 * 1024 * 1024
"""The most log that is kept for a member that is away. If that member lacks more, it fetches a
snapshot, which takes no longer than the log would.
"""
FEED_KEPT_BYTES = 1024 * 1024 * 1024
"""The most log that is kept for a reader of the feed, such as an archive that cannot be reached."""
AWAY_MS = 60_000
"""A member is away if the leader has not heard from it for this long."""
AWAY_DATABASE_BYTES = 256 * 1024 * 1024
"""It gets `AWAY_MS` more for each so many bytes of the database. A member is silent while it joins
or installs a copy, and would need the next one if the log were compacted meanwhile.
"""

COPY_IDLE_S = 60.0
"""A snapshot or an unfinished upload is dropped after this long without a request."""

LOG_INLINE_ENTRIES_MAX = 64
"""The most entries in a batch that the event loop writes itself. The log thread writes others."""
LOG_INLINE_BYTES_MAX = 64 * 1024
LOG_INLINE_S = 0.002
"""The event loop writes batches itself only while they take less than this on average."""
APPLY_INLINE_ENTRIES_MAX = 64
"""The most entries in a batch that the event loop applies itself."""
APPLY_INLINE_BYTES_MAX = 32 * 1024
"""The most bytes in such a batch. The applier also declines batches with long rows or with more
than a few dozen rows, so that the event loop is blocked for a few milliseconds at most.
"""
APPLY_INLINE_S = 0.005
"""The event loop applies batches itself only while they take less than this on average. It is above
`LOG_INLINE_S` because applying is mostly CPU work, which a thread would not finish sooner.
"""
APPLY_INLINE_IN_A_ROW = 64
"""The applier thread gets a batch after this many, so that it can checkpoint SQLite's write-ahead
log when that is due.
"""
