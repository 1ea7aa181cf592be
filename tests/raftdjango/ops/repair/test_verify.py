"""`raftctl verify` reports progress, and compares only digests of the same format."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest

from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.database.comparing import encode_digests
from raftdjango.ops.repair import verify

NEW = encode_digests({"t": "exact"})
OTHER = encode_digests({"t": "other"})


def compare(*answers: list[Any], former: Any = (), **options: Any) -> list[Any]:
    """Return each member's result. `answers` has a list of successive responses per member."""

    def member(name: str, address: str, timeout_s: float) -> Any:
        node = mock.MagicMock()
        node.__enter__.return_value.call_blocking.side_effect = answers[int(name)]
        return node

    status = {"members": [{"id": str(n), "address": ""} for n in range(len(answers))]}
    status["members"] += former
    with mock.patch.multiple(
        verify,
        POLL_INTERVAL_S=0,
        begin_verify=mock.Mock(return_value=9),
        wait_until_open=mock.Mock(return_value=status),
        group_of=str,
        Caller=mock.Mock(**{"of_machine.return_value.member": member}),
    ):
        _, comparisons = verify.compare_members("default", timeout_s=1, **options)
    return [comparison.diverged_tables or comparison.error for comparison in comparisons]


@pytest.mark.parametrize(
    ("answers", "results"),
    [
        ([NEW, OTHER, NEW], ["", ["t"], ""]),
        ([NEW, OSError("down"), NEW], ["", "down", ""]),
        ([OSError("down")], ["down"]),
    ],
)
def test_verify_reports_divergence_or_error_for_each_member(
    answers: list[Any], results: list[Any]
) -> None:
    assert compare(*([CallEnvelope(), answer] for answer in answers)) == results


def test_verify_reports_progress() -> None:
    shown = []
    answers = [CallEnvelope(), CallEnvelope(offset=10, size=40), NEW]
    compare(answers, progress=lambda done, total: shown.append(done / total))
    assert shown == [0, 0.25, 1]


def test_verify_skips_leaving_member_with_the_id_of_its_successor() -> None:
    former = {"id": "0", "address": "", "wanted": "leaving"}
    assert compare([NEW], [NEW], former=[former]) == ["", ""]
