"""Decides which unencrypted requests the raftnode answers.

* Health checks are public, and always get an answer.
* A request over loopback is answered if the node is meant to be reached that way: its URL is a
  loopback address, or a proxy on the same machine terminates TLS for it.
* A node with an `https://` URL answers nothing else.
* A node with an `http://` URL also answers monitoring clients, which receive no rows.
* Such a node answers a peer only if the peer runs release 0.9, and only while such peers are
  admitted (see `formats/data_dir/plain_peers.py`). The signature covers the release. So someone on
  the path who makes TLS fail cannot bring two later nodes to exchange anything in plain text.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdjango.backends.node_client.peer_trust import is_loopback
from raftdjango.formats.wire.releases import encrypts
from raftdjango.node.link.signing import SCHEME, claimed_release
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from raftdjango.conf import Settings

HEALTH_PATHS = frozenset(f"/raft/v1/health/{check}" for check in ("live", "ready", "reads"))


class Admission(Enum):
    """Whether an unencrypted request is answered."""

    ALWAYS = auto()
    NEVER = auto()
    WHILE_UPGRADING = auto()


def admission(settings: Settings, path: str, authorization: str, local_host: str) -> Admission:
    """Classify an unencrypted request that has arrived at the IP address `local_host`."""
    if path in HEALTH_PATHS:
        return Admission.ALWAYS
    if settings.serves_tls:
        return Admission.NEVER
    url = urlsplit(settings.url)
    is_https = url.scheme == "https"
    if not settings.secret or (
        _is_loopback_socket(local_host) and (is_https or is_loopback(url.hostname or ""))
    ):
        return Admission.ALWAYS
    return Admission.NEVER if is_https else _admission_by_sender(authorization)


def _admission_by_sender(authorization: str) -> Admission:
    if not authorization.startswith(f"{SCHEME} "):
        return Admission.ALWAYS
    # The view verifies the signature, and so rejects a sender that misstates its release.
    is_able_to_encrypt = encrypts(claimed_release(authorization))
    return Admission.NEVER if is_able_to_encrypt else Admission.WHILE_UPGRADING


def _is_loopback_socket(host: str) -> bool:
    return is_loopback(host.removeprefix("::ffff:"))  # A dual-stack socket maps IPv4 addresses.


def readmission_advice() -> str:
    """Return the advice for a node that cannot connect because it does not encrypt."""
    return (
        "If members run raftdjango 0.9 during a rollback or an upgrade, "
        f"{instruction('admit-plain')}. If a replica runs 0.9, upgrade it."
    )


def describe_rejection(settings: Settings, kind: Admission) -> str:
    """Return the message for a request that is not answered."""
    if kind is Admission.WHILE_UPGRADING:
        return (
            "This node has stopped accepting unencrypted connections from other nodes. "
            f"{readmission_advice()}"
        )
    if settings.url.startswith("https:"):
        return f"This node accepts only TLS connections. Use {settings.url}."
    return (
        "This node accepts only TLS connections from other nodes. Any proxy between the nodes must "
        "forward TCP connections unchanged."
    )
