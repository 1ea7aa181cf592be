"""The limits of a raftnode. Work that would exceed a limit is rejected as busy, never queued."""

from __future__ import annotations

WAITING_PROPOSALS_MAX = 8192
"""Maximum number of pending proposals from this node's application processes."""
WAITING_BYTES_MAX = 256 * 1024 * 1024
"""Maximum total size of pending proposals. A single proposal may exceed this limit."""

RECENT_IDS_MAX = 16384
"""Maximum number of proposal ids that a leader remembers in order to deduplicate retries."""

LOG_QUEUE_BYTES_MAX = 128 * 1024 * 1024
"""Maximum total size of the entries queued for the log writer. Above this limit, a leader rejects
proposals as busy and a follower drops the entries that it receives.
"""
LOG_CACHE_BYTES_MAX = 2 * 1024 * 1024
"""Maximum total size of the applied entries that each group keeps in memory. A leader reads older
entries from its log if a follower needs them.
"""
APPLY_QUEUE_BYTES_MAX = 128 * 1024 * 1024
"""Maximum total size of the committed entries queued for the applier."""
APPLY_BATCH_ENTRIES_MAX = 512
"""Maximum number of entries that the applier processes while holding SQLite's write lock."""
APPLY_BATCH_BYTES_MAX = 4 * 1024 * 1024

APP_CONNECTIONS_MAX = 2048
"""Maximum number of connections to one group's application socket."""
APP_FRAME_OVERHEAD = 64 * 1024
"""Number of bytes by which a frame may exceed the maximum size of a command."""
APP_INPUT_BYTES_MAX = 256 * 1024 * 1024
"""Maximum total size of incomplete frames on all connections. A single frame may be larger."""
APP_REQUESTS_MAX = 256
"""Maximum number of outstanding requests on one connection."""
WAIT_TABLES_MAX = 512
"""Maximum number of tables whose changes one connection can wait for."""
WAIT_NAMES_LENGTH_MAX = 32 * 1024
"""Maximum total length of the table names in one `WaitForChanges` request."""

WAITING_READS_MAX = 8192
"""Maximum number of reads waiting for a read index. Reads share their round trips to the leader, so
each waiting read costs only a callback.
"""
HELD_FORWARDS_MAX = 4096
"""Maximum number of forwarded proposals that a leader queues because a lock blocks them.
Further proposals are rejected as busy.
"""
HELD_BYTES_MAX = 64 * 1024 * 1024
"""Maximum total size of the forwarded proposals that a leader queues because of a lock."""
TRANSFER_TIMEOUT_S = 2.0
"""Timeout for transferring leadership to another node."""
DRAIN_TIMEOUT_S = 2.0
"""How long a leadership transfer waits for the holder of the write lock, and how long a clean stop
waits for pending proposals.
"""
READY_LAG_MAX = 10_000
"""Maximum number of committed but unapplied entries that a ready node may have."""

DISK_STALL_THRESHOLD_S = 5.0
"""A node is not ready while a write to its log has been running for longer than this."""

LOG_COMPACT_BYTES = 32 * 1024 * 1024
"""Minimum number of reclaimable bytes that triggers a log compaction."""
LOG_LAG_WARNING_BYTES = 64 * 1024 * 1024
"""The status warns about a lagging member once this many log bytes are retained for it."""
LOG_RETAINED_BYTES_MAX = 128 * 1024 * 1024
"""Maximum number of log bytes retained for an absent member.

A member that is further behind downloads a snapshot, which is at least as fast as catching up from
the log.
"""
FEED_RETAINED_BYTES_MAX = 1024 * 1024 * 1024
"""Maximum number of log bytes retained for a feed consumer, for example while the archive is
unreachable.
"""
ABSENCE_TIMEOUT_MS = 60_000
"""A member counts as absent if the leader has had no contact with it for this long."""
ABSENCE_DATABASE_BYTES = 256 * 1024 * 1024
"""The database size at which the absence timeout doubles. The timeout grows linearly with size.

A member sends no messages while it joins or installs a snapshot. If the log were compacted during
that time, the member would immediately need another snapshot.
"""

SNAPSHOT_IDLE_TIMEOUT_S = 60.0
"""A snapshot or an unfinished upload is discarded after this long without a request."""

LOG_INLINE_ENTRIES_MAX = 64
"""Maximum number of entries in a batch that the event loop writes to the log itself. Larger batches
are written by the log thread.
"""
LOG_INLINE_BYTES_MAX = 64 * 1024
LOG_INLINE_AVERAGE_S_MAX = 0.002
"""The event loop writes batches itself only while the average write time is below this limit."""
APPLY_INLINE_ENTRIES_MAX = 64
"""Maximum number of entries in a batch that the event loop applies itself."""
APPLY_INLINE_BYTES_MAX = 32 * 1024
"""Maximum size of a batch that the event loop applies itself.

Even below this limit, a batch goes to the applier thread if it contains long rows or more than a
few dozen rows. The event loop is therefore blocked for a few milliseconds at most.
"""
APPLY_INLINE_AVERAGE_S_MAX = 0.005
"""The event loop applies batches itself only while the average apply time is below this limit. The
limit is higher than `LOG_INLINE_AVERAGE_S_MAX` because applying is mostly CPU work, which a thread
would not finish any sooner.
"""
APPLY_INLINE_CONSECUTIVE_MAX = 64
"""Maximum number of consecutive batches that the event loop applies itself. The next batch goes to
the applier thread, so that the thread can checkpoint SQLite's write-ahead log if necessary.
"""
