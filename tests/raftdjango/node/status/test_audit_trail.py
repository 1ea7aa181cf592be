"""Tests that the audit trail is bounded, and equal on members that have seen the same events."""

from hypothesis import given
from hypothesis import strategies as st

from raftdjango.node.status.audit_trail.files import EVENTS_PER_KIND_MAX, merge_events, new_event


def event(kind, key, time, node="n1"):
    return new_event(kind, node, f"{kind} {key}", key=f"{kind} {key}", at=time)


EVENTS = st.lists(
    st.builds(
        event,
        st.sampled_from(["election", "join"]),
        st.integers(0, 40),
        st.integers(0, 9),
        st.sampled_from(["n1", "n2"]),
    ),
    max_size=80,
)


@given(EVENTS, EVENTS)
def test_two_members_agree_after_one_exchange(first, second):
    first, second = merge_events(first), merge_events(second)
    both = merge_events(first + second)
    assert both == merge_events(second + first)
    assert both == merge_events(both + both)


def test_elections_evict_no_restore_and_earliest_duplicate_is_kept():
    elections = [event("election", term, 10 + term) for term in range(1000)]
    kept = merge_events([event("restore", 1, 5), *elections, event("restore", 1, 3)])
    assert kept == [*reversed(elections[-EVENTS_PER_KIND_MAX:]), event("restore", 1, 3)]
