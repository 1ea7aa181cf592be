"""Asks an address who answers there. Each question blocks, and so has a thread of its own."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from raftdjango.node.link.client import (
    BAD_GATEWAY,
    CallRefused,
    PostClient,
    describe_failure,
    new_session,
)
from raftdjango.node.link.roster import NO_MEMBER
from raftdjango.wire.peer_pb2 import Batch, ClusterFacts

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.link.client import Peer
    from raftdjango.node.link.signing import PeerIdentity, Signer

TIMEOUT_S = 2.0
PROCESS_HEADER = "Raftnode-Process"
"""The header of `health/live` with the random id of the process that answers."""
NOT_ADMITTED = NO_MEMBER | {"wrong_cluster", "different_nodes"}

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


def ask_for_facts(
    peer: Peer, signer: Signer, identity: PeerIdentity, mine: ClusterFacts
) -> ClusterFacts | None:
    """Tell a node of this cluster, and return what it says of its own.

    Return None if it runs 0.1 or 0.2, which take the request for an empty batch. Raise as
    `PostClient.post` does unless a node that has the secret answers.
    """
    caller = PostClient(TIMEOUT_S, peer, signer)
    try:
        return caller.post(Batch(cluster=mine).SerializeToString(), identity).cluster
    except CallRefused as refusal:
        if refusal.code not in NOT_ADMITTED:
            raise
        return None  # Later releases answer this before they look at who asks.
    finally:
        caller.stop()
