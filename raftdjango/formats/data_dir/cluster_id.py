"""Defines the format of cluster ids. An id shows whether a cluster was recovered from another.

A new cluster has a random 16-byte id. The id of a recovered cluster has the following layout:

    4 bytes   random
    1 byte    the number of recoveries so far, at most 255
    3 bytes   a checksum of the first five bytes, which distinguishes this layout from a random id
    8 bytes   the origin: the last eight bytes of the previous cluster's id

Two clusters with the same origin descend from the same original cluster.
"""

from __future__ import annotations

import hashlib
import os

ID_BYTES = 16
ORIGIN_BYTES = 8


def recovered_id(previous_id: bytes) -> bytes:
    """Generate the id for a cluster that is recovered from the cluster with `previous_id`.

    If `previous_id` is empty, the new id has a random origin.
    """
    count = min(recovery_count(previous_id) + 1, 255)
    prefix = os.urandom(4) + bytes([count])
    origin = (previous_id or os.urandom(ID_BYTES))[-ORIGIN_BYTES:]
    return prefix + _checksum(prefix) + origin


def recovery_count(cluster_id: bytes) -> int:
    """Return the number of recoveries encoded in a cluster id, or 0 if the id is purely random."""
    prefix = cluster_id[:5]
    return prefix[-1] if cluster_id[5:8] == _checksum(prefix) else 0


def _checksum(prefix: bytes) -> bytes:
    return hashlib.sha256(prefix).digest()[:3]
