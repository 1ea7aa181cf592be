"""Finds isolation anomalies as dependency cycles in a history of list-append transactions.

The names follow Adya (1999). G0 is a cycle of ww edges, and G1c a cycle of ww and wr edges.
G-single has one rw edge, G2 has several, and G-nonadjacent has several that are never consecutive.
A cycle that needs session or real-time order gets a suffix: `G-single-session`, `G2-realtime`.

Snapshot isolation is judged by its definition. Each transaction has a start, where it reads, and a
commit, where it writes, and every dependency orders two of these instants:

    start(a)  < commit(a)
    commit(a) < start(b)     a ww b (the first committer wins), a wr b, a session b
    start(a)  < commit(b)    a rw b
    commit(a) < commit(b)    a realtime b

Any order of the instants that satisfies these constraints is an execution under snapshot isolation.
If none exists, there is a cycle. For serializability, start and commit are one instant.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence

from tests.system.workloads.dependencies import (
    REALTIME,
    RW,
    SESSION,
    WR,
    WW,
    Anomaly,
    Edge,
    Elements,
    Inference,
    Transaction,
    after_in_time,
    infer,
)
from tests.system.workloads.graph import Graph

Instant = tuple[int, bool]
"""A transaction's number, and True for its commit or False for its start."""


def find_anomalies(
    history: Sequence[Transaction],
    final: Mapping[Hashable, Elements] | None = None,
    *,
    timed: bool = True,
) -> list[Anomaly]:
    """Find serializability anomalies, reporting the most severe in each connected component.

    With `timed`, session order and real-time order also apply, which is stricter than strong
    session snapshot isolation. Otherwise, the times of the transactions are ignored.
    """
    inference = infer(history, final)
    edges = list(inference.edges)
    later = [*_session_edges(inference), *_time_edges(inference)] if timed else []
    return [*inference.anomalies, *_cycles(inference.transactions, edges, later)]


def violations(anomalies: Iterable[Anomaly], *, serializable: bool) -> list[Anomaly]:
    """Return the anomalies that violate the isolation level.

    The level is serializability if `serializable` is set, and snapshot isolation otherwise.
    """
    return [a for a in anomalies if serializable or not a.with_snapshots]


def _session_edges(inference: Inference) -> Iterator[Edge]:
    sessions: dict[str, list[tuple[int, Transaction]]] = {}
    for number, transaction in enumerate(inference.transactions):
        sessions.setdefault(transaction.session, []).append((number, transaction))
    for session, transactions in sessions.items():
        for a, b in after_in_time(transactions):
            yield Edge(a, b, SESSION, f"on {session}, it began when that had ended")


def _time_edges(inference: Inference) -> Iterator[Edge]:
    writers = [(number, t) for number, t in enumerate(inference.transactions) if t.writes]
    for a, b in after_in_time(writers):
        yield Edge(a, b, REALTIME, "it began when that had ended")


def _cycles(
    transactions: Sequence[Transaction], edges: list[Edge], later: list[Edge]
) -> Iterator[Anomaly]:
    """Yield cycles, simplest first, skipping components that contain a reported cycle."""
    reported: list[set[int]] = []
    kinds = [{WW}, {WW, WR}, {WW, WR, RW}]
    if later:
        kinds += [{WW, WR, RW, SESSION}, {WW, WR, RW, SESSION, REALTIME}]
    for serializable in (False, True):
        for allowed in kinds:
            graph = _graph([e for e in [*edges, *later] if e.kind in allowed], serializable)
            for knot in graph.knots():
                members = {number for number, _ in knot}
                if any(cycle <= members for cycle in reported):
                    continue
                found = [e for _, e, _ in graph.shortest_cycle(knot) if e is not None]
                reported.append({edge.source for edge in found})
                yield _anomaly(transactions, found, with_snapshots=serializable)


def _graph(edges: Iterable[Edge], serializable: bool) -> Graph[Instant, Edge | None]:
    graph: Graph[Instant, Edge | None] = Graph()
    for edge in edges:
        if serializable:
            graph.add((edge.source, True), (edge.target, True), edge)
            continue
        for number in (edge.source, edge.target):
            graph.add((number, False), (number, True), None)
        graph.add((edge.source, edge.kind != RW), (edge.target, edge.kind in {RW, REALTIME}), edge)
    return graph


def _anomaly(
    transactions: Sequence[Transaction], cycle: list[Edge], *, with_snapshots: bool
) -> Anomaly:
    steps = [
        f"{transactions[e.target].name} after {transactions[e.source].name} ({e.kind}: {e.reason})"
        for e in cycle
    ]
    who = tuple(transactions[edge.source] for edge in cycle)
    name = _name([edge.kind for edge in cycle])
    return Anomaly(name, "; ".join(steps), who, with_snapshots)


def _name(kinds: list[str]) -> str:
    count = kinds.count(RW)
    if not count:
        name = "G1c" if WR in kinds else "G0"
    elif count == 1:
        name = "G-single"
    elif any(kind == RW == other for kind, other in zip(kinds, kinds[1:] + kinds[:1], strict=True)):
        name = "G2"
    else:
        name = "G-nonadjacent"
    for suffix in (REALTIME, SESSION):
        if suffix in kinds:
            return f"{name}-{suffix}"
    return name
