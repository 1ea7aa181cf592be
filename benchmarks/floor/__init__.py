"""The minimum cost of a replicated write in Python: wake-ups, transfers, syncs and row changes.

This system has no elections, signatures, checksums, conflicts, retries or keys, so it is useful
only as a baseline.
"""
