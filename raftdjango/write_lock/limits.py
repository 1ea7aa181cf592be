"""How long locks last, and the bounds beyond which a request for locks is refused."""

LIMIT_S = 2.0
"""How long a holder may keep others waiting if its request sets no limit."""
ROWS_LIMIT_S = 8.0
"""How long a transaction's row locks last after the latest of them was granted."""
LOCKING_MAX = 8192
"""The most transactions that may hold or wait for locks, at the leader and on each node."""
LOCKED_ROWS_MAX = 5000
"""The most rows in one request. Each row takes the leader's event loop a microsecond or two."""
LOCKED_ROWS_TOTAL_MAX = 200_000
"""The most rows that all transactions together may hold or wait for."""
LOCK_BYTES_MAX = 512 * 1024
"""The largest size of the encoded rows in one request."""
