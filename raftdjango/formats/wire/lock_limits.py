"""Time limits for locks, and size limits for lock requests."""

DEFAULT_HOLD_LIMIT_S = 2.0
"""Default time limit for holding the write lock while other transactions are waiting."""
ROW_LOCK_TIMEOUT_S = 8.0
"""Time after which a transaction's row locks expire, unless its process has renewed them."""
LOCK_DRAIN_TIMEOUT_S = 15.0
"""How long a clean stop or the removal of a member waits for transactions that hold locks.

This covers a payment and the waits for the write lock around it. Together with the other steps of a
stop, it must fit into the 30 seconds that installed systemd units allow.
"""
LONG_MIGRATION_S = 0.5
"""A migration that takes this long to apply keeps the write lock until all members have it."""
LOCKING_TRANSACTIONS_MAX = 8192
"""Maximum number of transactions that hold or wait for locks, on the leader and on each node."""
LOCKED_ROWS_MAX = 5000
"""Maximum number of rows in a request. Each row costs the leader's event loop 1-2 microseconds."""
LOCKED_ROWS_TOTAL_MAX = 200_000
"""Maximum total number of row locks that are held or requested, across all transactions."""
LOCK_BYTES_MAX = 512 * 1024
"""Maximum size of the encoded rows in one request."""
