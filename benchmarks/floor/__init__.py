"""The least that replication costs in Python: the wake-ups, bytes, syncs and rows of a write.

This system has no elections, signatures, checksums, conflicts, retries or keys, so it is useful
only as a baseline.
"""
