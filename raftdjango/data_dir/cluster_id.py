"""The structure of a cluster id, which shows whether one cluster was recovered from another.

A new cluster has a random id of 16 bytes. A recovery creates a cluster with an id of this form:

    4 bytes   random
    1 byte    the number of recoveries so far, at most 255
    3 bytes   a checksum of the first five bytes, which tells this form from a random id
    8 bytes   the origin: the last eight bytes of the former cluster's id

Two clusters with the same origin descend from the same original cluster.
"""

from __future__ import annotations

import hashlib
import os

ID_BYTES = 16
ORIGIN_BYTES = 8


def recovered_id(former: bytes) -> bytes:
    """Return the id for a cluster recovered from the cluster `former`, which may be empty."""
    head = os.urandom(4) + bytes([min(recoveries(former) + 1, 255)])
    return head + _checksum(head) + (former or os.urandom(ID_BYTES))[-ORIGIN_BYTES:]


def recoveries(cluster_id: bytes) -> int:
    """Return how many recoveries have led to a cluster. A random id fails the checksum."""
    head = cluster_id[:5]
    return head[-1] if cluster_id[5:8] == _checksum(head) else 0


def _checksum(head: bytes) -> bytes:
    return hashlib.sha256(head).digest()[:3]
