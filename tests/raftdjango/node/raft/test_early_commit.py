"""Followers commit and pass on the write lock even if the leader gets no acknowledgements."""

from __future__ import annotations

import pytest

from raftcore.messages import AppendEntriesResponse
from raftdjango.backends.node_client import proposal_ids
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import ApplyResultKind, Command, encode_command
from tests.support.node.nodes import NODE_TIMEOUT_S, insert, lock, make_table, write
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until


def test_followers_do_not_wait_for_the_leaders_commit():
    with Cluster(3, election_timeout_ms=1000) as cluster:
        leader = cluster.form().leader()
        followers = cluster.followers()
        cluster.version = make_table(cluster.client(leader))
        cluster.settle()
        one, other = map(cluster.client, followers)
        committed = cluster.status(leader)["commit_index"]
        cluster.network.lose(lambda sender, to, item: isinstance(item, AppendEntriesResponse))

        write(cluster, one, 1)

        token = proposal_ids.next()
        assert lock(one, token).granted
        next_holder = cluster.begin(lock, other, proposal_ids.next())
        wait_until(lambda: cluster.status(leader)["turns"]["waiting"] == 2, "the second request")
        command = encode_command(Command(token, 0, insert(cluster.version, 2, "two")))
        outcome = one.propose(token, command, timeout_s=NODE_TIMEOUT_S)
        assert outcome.apply_result.kind is ApplyResultKind.APPLIED
        assert next_holder.result().index == outcome.log_index
        assert [len(cluster.rows(name)) for name in followers] == [2, 2]

        # The leader is missing two acknowledged writes, so it must serve no consistent read.
        assert (cluster.status(leader)["commit_index"], cluster.rows(leader)) == (committed, [])
        with pytest.raises(ClusterUnavailable):
            cluster.client(leader).refresh(timeout_s=0.2)

        cluster.network.heal()
        assert cluster.client(leader).refresh(timeout_s=NODE_TIMEOUT_S) >= outcome.log_index
        assert len(cluster.rows(leader)) == 2
