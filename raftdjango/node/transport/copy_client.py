"""Signed questions to the `copy` endpoint of nodes, from a thread or process beside the raftnode's own ways."""

from __future__ import annotations

from typing import TYPE_CHECKING

import requests

from raftdjango.node.bootstrap.decisions import configured_identity
from raftdjango.node.data_dir import open_identity
from raftdjango.node.transport.calls import Caller, CallRefused, Peer
from raftdjango.node.transport.signing import PeerIdentity, SignatureRefused, Signer
from raftdjango.node.transport.transport import copy_path
from raftdjango.wire.peer_pb2 import Batch, CopyPart

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.conf import Settings

ANSWER_S = 30.0
"""A node syncs now and then what it is sent."""
TRIES = 5
"""At one question, once the node has answered another."""
ADDRESSES = 2
"""Tries before it has answered anything: where it is, and where it was."""
EVERYWHERE = {"0.0.0.0": "127.0.0.1", "::": "::1", "": "127.0.0.1"}  # noqa: S104 - it is what to replace


class Lines:
    """To nodes of one group."""

    def __init__(self, settings: Settings, group: str) -> None:
        self._settings = settings
        self._group = group
        identity = open_identity(settings.group_dir(group), group=group, node_id=settings.node_id)
        self._signer = Signer(group, settings.node_id, settings.secret, settings.secret_fallbacks)
        self._sender = configured_identity(
            group, settings.node_id, settings.nodes, identity.incarnation, identity.cluster_id
        )

    def to(self, name: str, addresses: Iterable[str]) -> Line:
        """To the node of that name; what is set here is where it is, `addresses` where it was.

        To this machine's own it leads past whatever stands before that for others.
        """
        if name == self._settings.node_id:
            host, port = self._settings.listen_address
            host = EVERYWHERE.get(host, host)
            addresses = [f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"]
        else:
            addresses = [self._settings.nodes.get(name, ""), *addresses]
        known = list(dict.fromkeys(address for address in addresses if address))
        if not known:
            raise OSError("its address is not known")
        peer = Peer(name, known, copy_path(self._group), ca_file=self._settings.ca_file)
        return Line(peer, self._signer, self._sender)


class Line:
    """To one node."""

    def __init__(self, peer: Peer, signer: Signer, sender: PeerIdentity) -> None:
        self._peer = peer
        self._caller = Caller(ANSWER_S, peer, signer)
        self._sender = sender
        self._has_answered = False

    def ask(self, part: CopyPart) -> CopyPart:
        """The answer; `OSError` with the reason where there is none, or a refusal."""
        request = Batch(copy=part).SerializeToString()
        for _ in range(TRIES if self._has_answered else ADDRESSES):
            try:
                answer = self._caller.post(request, self._sender).copy
            except requests.RequestException:
                self._peer.does_not_answer(self._peer.url)
                continue
            except (CallRefused, SignatureRefused) as error:
                raise OSError(str(error)) from error
            self._has_answered = True
            if answer is None or answer.refusal:
                raise OSError(answer.refusal if answer else "its answer is none")
            return answer
        raise OSError("does not answer")

    def close(self) -> None:
        """Ask no more."""
        self._caller.stop()
