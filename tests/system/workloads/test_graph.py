"""Tests that the search for cycles agrees with a naive implementation."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.system.workloads.graph import Graph

pytestmark = pytest.mark.extended

EDGES = st.lists(st.tuples(st.integers(0, 7), st.integers(0, 7)).filter(lambda e: e[0] != e[1]))


def graph_of(edges: list[tuple[int, int]]) -> Graph[int, str]:
    graph: Graph[int, str] = Graph()
    for a, b in edges:
        graph.add(a, b, f"{a}-{b}")
    return graph


def distances(edges: list[tuple[int, int]], start: int) -> dict[int, int]:
    """Return the distance to each reachable vertex. `start` is included only if in a cycle."""
    found: dict[int, int] = {}
    reached = {start}
    steps = 0
    while True:
        steps += 1
        reached = {b for a, b in edges if a in reached}
        new = reached - found.keys()
        if not new:
            return found
        found.update(dict.fromkeys(new, steps))


@given(EDGES)
def test_knots_are_the_strongly_connected_components(edges: list[tuple[int, int]]) -> None:
    reach = {v: distances(edges, v) for v in range(8)}
    expected = {
        frozenset({v, *(w for w in reach[v] if v in reach[w])}) for v in reach if v in reach[v]
    }
    assert {frozenset(knot) for knot in graph_of(edges).knots()} == expected


@given(EDGES)
def test_shortest_cycle_of_a_component_is_found(edges: list[tuple[int, int]]) -> None:
    graph = graph_of(edges)
    for knot in graph.knots():
        cycle = graph.shortest_cycle(knot)
        assert len(cycle) == min(distances(edges, v)[v] for v in knot)
        assert [target for _, _, target in cycle] == [s for s, _, _ in cycle[1:] + cycle[:1]]
        assert all((s, t) in edges and label == f"{s}-{t}" for s, label, t in cycle)


def test_long_chain_does_not_exceed_the_recursion_limit() -> None:
    graph = graph_of([(n, n + 1) for n in range(50_000)] + [(50_000, 49_990)])
    (knot,) = graph.knots()
    assert len(graph.shortest_cycle(knot)) == 11
