"""A raftnode does not propose an entry for which any member has no memory."""

import pytest

from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.entries import ApplyResultKind
from raftdjango.node.status.machine import MachineInfo
from raftdjango.utils import transaction_memory
from raftdjango.utils.transaction_memory import MIB, RESERVE_BYTES
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, make_table
from tests.support.simulated_nodes.cluster import Cluster

TEXT = "x" * 100_000


@pytest.fixture
def spare(monkeypatch):
    """The spare memory that each machine reports. A release before 0.8 reports none."""
    spare = {}
    describe = MachineInfo.describe

    def describe_with_memory(self, context, report):
        describe(self, context, report)
        assert report.HasField("spare_memory_bytes")
        report.ClearField("spare_memory_bytes")
        if context.machine in spare:
            report.spare_memory_bytes = spare[context.machine]

    monkeypatch.setattr(MachineInfo, "describe", describe_with_memory)
    monkeypatch.setattr(transaction_memory, "UNCHECKED_BYTES", 10_000)
    monkeypatch.setattr(transaction_memory, "spare_memory", lambda: 4096 * MIB)
    return spare


def propose(client, version, key, text):
    proposal = command(insert(version, key, text), client=client)
    outcome = client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED


def test_the_smallest_member_limits_a_transaction(spare, monkeypatch):
    spare["n3"] = RESERVE_BYTES
    with Cluster(3) as cluster:
        client = cluster.form().client("n1")
        version = make_table(client)
        cluster.pass_time(2)
        with pytest.raises(TransactionTooLarge, match="on the machine n3, but only 48 MiB"):
            propose(client, version, 1, TEXT)
        propose(client, version, 2, "a smaller transaction")

        spare["n3"] += MIB
        cluster.pass_time(2)
        propose(client, version, 3, TEXT)

        monkeypatch.setattr(transaction_memory, "spare_memory", lambda: 0)
        with pytest.raises(TransactionTooLarge, match="on the machine n1, but only 0 MiB"):
            propose(client, version, 4, TEXT)
        cluster.assert_equal()
        assert cluster.rows("n3", "SELECT id FROM note") == [(2,), (3,)]
