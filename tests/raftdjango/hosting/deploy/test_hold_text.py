import pytest

from raftdjango.hosting.deploy.hold_text import describe_hold
from raftdjango.ops.errors import OperationAborted

LIMIT = "The proxy sends the maintenance page once it has held a request for 20 seconds."


@pytest.mark.parametrize(
    ("duration_s", "counts", "expected"),
    [
        (3, [0, 0], "held for 3.0 seconds. No request got an error."),
        (3, [0, None], "held for 3.0 seconds. None of them timed out."),
        (3, [1, None], "held for 3.0 seconds. 1 request got an error"),
        (25, [2, 3], "5 requests got an error"),
        (25, [None, None], f"held for 25.0 seconds. {LIMIT}"),
    ],
)
def test_summary(duration_s, counts, expected):
    reports = [
        {"duration_s": seconds, "limit_s": 20, "error_count": count}
        for seconds, count in zip([1, duration_s], counts, strict=True)
    ]
    text = describe_hold(reports)
    assert expected in text
    assert ("HOLD_S" in text) == (duration_s > 20)


def test_a_cutover_reports_its_hold_even_if_it_fails(fleet):
    def reports():
        return sum("Requests were held" in message for message in fleet.dialog.messages)

    fleet.schema.failing_migration = 1
    with pytest.raises(OperationAborted):
        fleet.deploy(2, schema=1)
    assert reports() == 1
    fleet.schema.failing_migration = None
    fleet.deploy(2, schema=1)
    assert reports() == 2
