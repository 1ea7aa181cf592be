"""Asks an address who answers there. Each question blocks, and so has a thread of its own."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from raftdjango.node.transport.calls import (
    BAD_GATEWAY,
    CallRefused,
    PostClient,
    describe_failure,
    new_session,
)
from raftdjango.node.transport.signing import SignatureRefused
from raftdjango.wire.peer_pb2 import Batch, ClusterFacts

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.transport.calls import Peer
    from raftdjango.node.transport.signing import PeerIdentity, Signer

TIMEOUT_S = 2.0
PROCESS_HEADER = "Raftnode-Process"
"""The header of `health/live` with the random id of the process that answers."""

_Answer = TypeVar("_Answer")


def in_thread(ask: Callable[[], _Answer], answered: Callable[[_Answer], None]) -> None:
    """Call `answered` on the event loop with the result of `ask`, which must not raise."""
    loop = asyncio.get_running_loop()

    def run() -> None:
        answer = ask()
        with suppress(RuntimeError):  # The raftnode has ended.
            loop.call_soon_threadsafe(answered, answer)

    # Not the loop's executor: a silent name server would fill it, and delay the process's end.
    threading.Thread(target=run, name="raft-inquiry", daemon=True).start()


def look_for(url: str, process: str, answered: Callable[[str], None], *, ca_file: str) -> None:
    """Call `answered` with "" if this raftnode process is at `url`, or else with what is there."""
    in_thread(lambda: _why_not_at(url, process, ca_file), answered)


def _why_not_at(url: str, process: str, ca_file: str) -> str:
    try:
        with new_session(ca_file) as session:
            response = session.get(
                f"{url}/raft/v1/health/live", timeout=TIMEOUT_S, allow_redirects=False
            )
    except OSError as error:
        return describe_failure(error)[1]
    if response.status_code in BAD_GATEWAY:
        return f"not reachable (its proxy answers {response.status_code})"
    if process and response.headers.get(PROCESS_HEADER) == process:
        return ""
    return "another process answers there"


def exchange_facts(
    peer: Peer, signer: Signer, identity: PeerIdentity, mine: ClusterFacts
) -> ClusterFacts | None:
    """Tell a node of this cluster, and return what it says of its own.

    Return None unless a node that has the secret answers.
    """
    caller = PostClient(TIMEOUT_S, peer, signer)
    try:
        return caller.post(Batch(cluster=mine).SerializeToString(), identity).cluster
    except CallRefused as refusal:
        if refusal.sender is not None and refusal.code == "wrong_cluster":
            return _facts_of_earlier_release(peer, signer, identity, refusal.sender.cluster)
    except (OSError, SignatureRefused):
        pass
    finally:
        caller.stop()
    return None


def _facts_of_earlier_release(
    peer: Peer, signer: Signer, identity: PeerIdentity, cluster_id: bytes
) -> ClusterFacts | None:
    """Read the facts from the status of a node that has just signed for this cluster."""
    path = f"{peer.path.rpartition('/')[0]}/status"
    authorization, _ = signer.sign_request(
        "GET", path, b"", sender=identity, receiver=peer.node_id, boot=peer.boot
    )
    with suppress(OSError, ValueError, KeyError, TypeError), new_session(peer.ca_file) as session:
        status = session.get(
            peer.url + path,
            headers={"Authorization": authorization},
            timeout=TIMEOUT_S,
            allow_redirects=False,
        ).json()
        names = sorted({row["id"] for row in status["members"] if row["role"]})
        return ClusterFacts(
            id=cluster_id,
            url=peer.url,
            names=names,
            applied_index=status["applied_index"],
            has_tables=True,  # The status does not say.
            has_leader=status["ready"],
        )
    return None
