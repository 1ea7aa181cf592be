"""After a conflict, the local node reports which entry caused it."""

from __future__ import annotations

from raftdjango.formats.entries import ApplyResultKind, Update, WriteSet, row_digest
from tests.support.node.nodes import NODE_TIMEOUT_S, NOTES, command, insert


def test_the_entry_that_won_is_named_on_every_node(cluster) -> None:
    first = cluster.client("n1")
    version = cluster.version
    first.propose(*command(insert(version, 1, "a"), client=first), timeout_s=NODE_TIMEOUT_S)

    def change(text: str) -> WriteSet:
        return WriteSet(version, (Update(NOTES, (1,), row_digest((1, "a")), ((1, text),)),))

    won = first.propose(*command(change("b"), client=first), timeout_s=NODE_TIMEOUT_S)
    assert won.apply_result.kind is ApplyResultKind.APPLIED
    other = insert(version, 2, "something else later")
    first.propose(*command(other, client=first), timeout_s=NODE_TIMEOUT_S)
    for name in cluster.names:
        client = cluster.client(name)
        lost = client.propose(*command(change("c"), client=client), timeout_s=NODE_TIMEOUT_S)
        assert lost.apply_result.kind is ApplyResultKind.CONFLICT
        assert lost.winner_index == won.log_index, name
