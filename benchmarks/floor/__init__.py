"""What replication costs in Python at least: a write's wake-ups, bytes, syncs and rows, and nothing else.

It has no elections, signatures, checksums, conflicts, retries or keys, so it is of use only as a measure.
"""
