"""Real transports exchange items over loopback, while peers restart, stall or are rejected."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace

import pytest

from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    RequestVote,
    RequestVoteResponse,
)
from raftcore.types import Entry, EntryKind
from raftdjango.formats.wire.peer_pb2 import MemberInfo
from raftdjango.node.link import client as calls
from raftdjango.node.link import lanes as links
from raftdjango.node.link.client import Peer
from raftdjango.node.link.roster import Roster
from raftdjango.node.link.transport import Transport
from tests.raftdjango.node.link.incarnations import bind
from tests.support.harness import free_ports
from tests.support.peers.nodes import make_node, nowhere, running, send_until
from tests.support.waiting import await_until


def heartbeat(sequence: int = 1) -> Heartbeat:
    return Heartbeat(term=1, leader="n1", leader_commit=0, sequence=sequence)


def append(*data: bytes, first: int = 1) -> AppendEntries:
    entries = tuple(
        Entry(first + n, 1, EntryKind.COMMAND, 0, value) for n, value in enumerate(data)
    )
    return AppendEntries(1, "n1", first - 1, 1 if first > 1 else 0, entries, 0, 1)


def test_items_travel_both_ways() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            n1.transport.send("n2", heartbeat())
            n1.transport.send("n2", append(b"one", b"two"))
            await await_until(lambda: len(n2.group.items) == 2, "the items")
            n2.transport.send("n1", AppendEntriesResponse(1, "n2", 1, True, 2))
            await await_until(lambda: n1.group.items, "the items")
            assert set(map(type, n2.group.items)) == {Heartbeat, AppendEntries}
            assert n1.group.arrived == [("n2", AppendEntriesResponse(1, "n2", 1, True, 2))]

    asyncio.run(main())


def test_member_info_is_delivered() -> None:
    info = MemberInfo(term=3, last_index=9)
    info.members.add(id="n1", match_index=9, last_contact_ms=0)
    info.members.add(id="n2", match_index=8)

    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            n1.transport.send("n2", info)
            await await_until(lambda: n2.group.items, "the items")
            assert n2.group.arrived == [("n1", info)]

    asyncio.run(main())


def test_large_batch_is_delivered_intact() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            large = append(bytes(range(256)) * 40_000, b"small")
            n1.transport.send("n2", large)
            await await_until(lambda: n2.group.items, "the items")
            assert n2.group.items == [large]

    asyncio.run(main())


def test_restarted_peer_is_reconnected_and_receives_new_items() -> None:
    async def main() -> None:
        listen = f"127.0.0.1:{free_ports(1)[0]}"
        async with running(make_node("n1"), make_node("n2", listen=listen)) as (n1, n2):
            link = n1.transport._link_by_name["n2"]
            await await_until(
                lambda: link.entries.outgoing and link.entries.incoming, "the streams"
            )
            n1.transport.send("n2", append(b"one"))
            await await_until(lambda: n2.group.items, "the items")
            urls = {"n1": n1.url, "n2": n2.url}
            assert not n1.group.gone
            await n2.stop()
            again = make_node("n2", listen=listen)
            n1.transport.send("n2", append(b"lost"))
            await await_until(
                lambda: not link.entries.outgoing and not link.entries.incoming,
                "the streams to end",
            )
            assert n1.group.disconnected
            # The node learns this without sending anything, so an election need not wait.
            await await_until(lambda: n1.group.gone == {"n2"}, "n2 to count as gone")
            n1.transport.send("n2", append(b"lost, too"))
            await await_until(
                lambda: ("n2", append(b"lost, too")) in n1.group.lost, "undelivered items"
            )
            await again.listen()
            await again.join(urls)
            try:
                assert again.transport.signer.boot != n2.transport.signer.boot
                await await_until(
                    lambda: link.control.outgoing and link.entries.outgoing, "the streams"
                )
                n1.transport.send("n2", heartbeat(7))
                n1.transport.send("n2", append(b"two"))
                await await_until(lambda: len(again.group.items) == 2, "the items")
            finally:
                await again.stop()
            n2.server = None  # type: ignore[assignment]

    asyncio.run(main())


def test_unreachable_peer_is_logged_once_and_its_items_are_dropped(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        n1 = make_node("n1", heartbeat_ms=5)
        await n1.listen()
        await n1.join({"n1": n1.url, "n2": nowhere()})
        try:
            for sequence in range(1000):
                n1.transport.send("n2", heartbeat(sequence))
                await asyncio.sleep(0)
            n1.transport.send("n2", append(b"one"))
            await await_until(
                lambda: sum(isinstance(i, AppendEntries) for _, i in n1.group.lost),
                "undelivered items",
            )
            await await_until(lambda: len(n1.group.lost) > 930, "undelivered items")
        finally:
            await n1.stop()

    with caplog.at_level("INFO", "raftdjango.node"):
        asyncio.run(main())
    assert len([r for r in caplog.records if "n2" in r.getMessage()]) == 1
    assert "not reachable" in caplog.text
    assert "Connection refused" in caplog.text


def test_a_stuck_peer_does_not_delay_the_others() -> None:
    """The peer accepts connections and never answers, as a stopped process does."""

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as stuck:
            n1, n3 = make_node("n1"), make_node("n3")
            await n1.listen()
            await n3.listen()
            port = stuck.getsockname()[1]
            urls = {"n1": n1.url, "n2": f"http://127.0.0.1:{port}", "n3": n3.url}
            await n1.join(urls)
            await n3.join(urls)
            try:
                n1.transport.send("n2", heartbeat())
                n1.transport.send("n2", append(b"one"))
                n1.transport.send("n3", heartbeat())
                await await_until(lambda: n3.group.items, "the items")
                assert not n1.group.lost, "the call to n2 is still under way"
            finally:
                await n1.stop()
                await n3.stop()

    asyncio.run(main())


def test_a_call_to_a_stuck_peer_is_given_up_before_the_election_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(calls, "CONNECT_TIMEOUT_S", 0.05)

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as stuck:
            n1 = make_node("n1", election_timeout_ms=3_600_000)
            await n1.listen()
            await n1.join({"n1": n1.url, "n2": f"http://127.0.0.1:{stuck.getsockname()[1]}"})
            try:
                n1.transport.send("n2", heartbeat())
                await await_until(lambda: ("n2", heartbeat()) in n1.group.lost, "undelivered items")
            finally:
                await n1.stop()

    asyncio.run(main())


def test_peer_with_another_secret_gets_nothing_and_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2", secret="another")) as (n1, n2):
            n1.transport.send("n2", heartbeat())
            await await_until(lambda: n1.group.lost, "undelivered items")
            assert not n2.group.items

    with caplog.at_level("WARNING", "raftdjango.node"):
        asyncio.run(main())
    assert "SECRET" in caplog.text


def test_fallback_secrets_allow_rotation() -> None:
    async def main() -> None:
        old = make_node("n1", secret="old", secret_fallbacks=("new",))
        new = make_node("n2", secret="new", secret_fallbacks=("old",))
        async with running(old, new):
            old.transport.send("n2", heartbeat())
            new.transport.send("n1", HeartbeatResponse(1, "n2", 1))
            await await_until(lambda: old.group.items and new.group.items, "the items")
            assert not old.group.lost
            assert not new.group.lost

    asyncio.run(main())


def test_an_answer_without_the_secret_is_dropped() -> None:
    """Another process listens at n2's address."""

    async def main() -> None:
        impostor = make_node("n2", secret="another")
        n1 = make_node("n1")
        async with running(impostor, n1):
            impostor.transport.signer._key = b""
            impostor.transport.signer._accepted_keys = []
            impostor.group.on_arrival = lambda *_: impostor.transport.send(
                "n1", HeartbeatResponse(1, "n2", 1)
            )
            n1.transport.send("n2", heartbeat())
            await await_until(lambda: n1.group.lost, "undelivered items")
            assert not n1.group.items

    asyncio.run(main())


def test_roster_filters_messages_before_delivery() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            n2.roster.set_cluster(b"X" * 16, dict(n2.roster.nodes))
            vote = RequestVote(1, "n1", 0, 0)
            n1.transport.send("n2", vote)
            n1.transport.send("n2", RequestVoteResponse(1, "n1", True))
            await await_until(lambda: n2.group.items, "the items")
            assert n2.group.items == [RequestVoteResponse(1, "n1", True)]
            await await_until(lambda: not n1.roster.may_send(vote), "news of the cluster")
            n1.transport.send("n2", vote)
            assert not n1.transport._link_by_name["n2"].control._queue

    asyncio.run(main())


def test_different_nodes_settings_are_logged_by_both_sides(
    caplog: pytest.LogCaptureFixture,
) -> None:
    n3_url = nowhere()

    def warnings() -> list[str]:
        return [text for text in caplog.messages if "Use the same NODES" in text]

    async def main() -> None:
        n1, n2 = make_node("n1"), make_node("n2")
        await n1.listen()
        await n2.listen()
        urls = {"n1": n1.url, "n2": n2.url}
        await n1.join(urls)
        await n2.join({**urls, "n3": n3_url})
        try:
            n1.transport.send("n2", heartbeat())
            await await_until(lambda: n1.group.lost, "undelivered items")
            await await_until(lambda: len(warnings()) >= 4, "both nodes to call and be called")
            assert not n2.group.items
            # Check before stopping n1, after which n2 may log a late rejection again.
            assert len(warnings()) == 4, (
                "each side's log names both lists, once as the caller and once as the called"
            )
        finally:
            await n1.stop()
            await n2.stop()

    with caplog.at_level("WARNING", "raftdjango.node"):
        asyncio.run(main())
    assert all(f"n3: {n3_url}" in text and "n1: http" in text for text in warnings())


def test_nodes_without_secret_communicate_on_loopback() -> None:
    async def main() -> None:
        async with running(make_node("n1", secret=""), make_node("n2", secret="")) as (n1, n2):
            n1.transport.send("n2", heartbeat())
            await await_until(lambda: n2.group.items, "the items")

    asyncio.run(main())


def test_wiped_node_learns_of_the_cluster_from_its_rejection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            n1.roster.set_cluster(b"X" * 16, dict(n1.roster.nodes))
            bind(n1.roster, "n2", b"the former one..")
            vote = RequestVote(1, "n2", 0, 0)
            n2.transport.send("n1", vote)
            await await_until(lambda: n2.group.disconnected, "the stream's end")
            assert not n1.group.items
            await await_until(lambda: not n2.roster.may_send(vote), "news of the cluster")

    with caplog.at_level("INFO", "raftdjango.node"):
        asyncio.run(main())
    assert "manage.py raftctl replace n2" in caplog.text


def test_responses_from_wiped_node_are_dropped() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            loop = asyncio.get_running_loop()
            bind(n1.roster, "n2", b"the former one..")
            n2.group.on_arrival = lambda *_: loop.call_soon(
                n2.transport.send, "n1", RequestVoteResponse(1, "n2", True)
            )
            n1.transport.send("n2", heartbeat())
            await await_until(lambda: n2.group.items, "the items")
            await await_until(
                lambda: "other_incarnation" in n1.transport._rejection_code_by_machine.values(),
                "the rejection",
            )
            assert not n1.group.items

    asyncio.run(main())


@pytest.mark.parametrize("copy_comes_first", [False, True])
def test_original_at_member_address_is_heard_and_clone_is_rejected(copy_comes_first):
    async def main() -> None:
        n1 = make_node("n1")
        copy = make_node("n2")
        n2 = make_node("n2", listen=f"127.0.0.1:{free_ports(1)[0]}")
        await n1.listen()
        await copy.listen()
        urls = {"n1": n1.url, "n2": f"http://{n2.settings.listen}"}
        await n1.join(urls)
        link = n1.transport._link_by_name["n2"]
        try:
            if copy_comes_first:
                await copy.join(urls)
                await await_until(lambda: all(e.incoming for e in link.lanes.values()), "streams")
            await n2.listen()
            await n2.join(urls)
            await await_until(lambda: all(e.outgoing for e in link.lanes.values()), "streams")
            if not copy_comes_first:
                await copy.join(urls)
            await await_until(
                lambda: "is a clone of n2" in copy.transport.faults().get("n1", ""), "the rejection"
            )
            await send_until(copy, "n1", HeartbeatResponse(1, "n2", 1), lambda: copy.group.lost)
            await send_until(n2, "n1", HeartbeatResponse(1, "n2", 2), lambda: n1.group.items)
            assert set(n1.group.items) == {HeartbeatResponse(1, "n2", 2)}
        finally:
            for node in (n1, n2, copy):
                await node.stop()

    asyncio.run(main())


def test_clone_gets_no_stream_if_original_answers_during_handshake() -> None:
    async def main() -> None:
        n1 = make_node("n1")
        copy = make_node("n2")
        n2 = make_node("n2", listen=f"127.0.0.1:{free_ports(1)[0]}")
        await n1.listen()
        await copy.listen()
        urls = {"n1": n1.url, "n2": f"http://{n2.settings.listen}"}
        await n1.join(urls)
        lanes = n1.transport._link_by_name["n2"].lanes.values()
        finish_handshake = n1.transport.open
        handshakes = []
        n1.transport.open = lambda *arguments: handshakes.append(arguments)
        try:
            await copy.join(urls)
            await await_until(lambda: len(handshakes) >= 2, "the admission of the copy")
            of_the_copy = handshakes[:2]
            await n2.listen()
            await n2.join(urls)
            await await_until(
                lambda: all(lane.outgoing for lane in lanes), "the original's streams"
            )
            for arguments in of_the_copy:
                finish_handshake(*arguments)
            assert not any(lane.incoming for lane in lanes)
        finally:
            for node in (n1, n2, copy):
                await node.stop()
            # Close these last, because a handshake can still complete while the nodes stop.
            for *_, writer in handshakes:
                writer.transport.abort()

    asyncio.run(main())


def test_items_are_delivered_over_ipv6() -> None:
    async def main() -> None:
        n1, n2 = make_node("n1", listen="[::1]:0"), make_node("n2", listen="[::1]:0")
        await n1.listen()
        await n2.listen()
        urls = {n.settings.node_id: f"http://[::1]:{n.server.address[1]}" for n in (n1, n2)}
        await n1.join(urls)
        await n2.join(urls)
        try:
            n1.transport.send("n2", heartbeat())
            await await_until(lambda: n2.group.items, "the items")
        finally:
            await n1.stop()
            await n2.stop()

    asyncio.run(main())


def test_vote_under_former_member_id_is_dropped() -> None:
    """The machine lost its disk, joined as another member, and has forgotten its votes."""

    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            rows = n1.roster.rows
            n1.roster.set_members([rows["n1"], replace(rows["n2"], node_id="n2@0102")])
            n2.transport.send("n1", RequestVoteResponse(1, "n2", True))
            n2.transport.send("n1", RequestVoteResponse(1, "n2@0102", True))
            await await_until(lambda: n1.group.items, "the items")
            assert n1.group.items == [RequestVoteResponse(1, "n2@0102", True)]

    asyncio.run(main())


def test_groups_share_a_limit_on_concurrent_connection_attempts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calling: set[tuple[str, str]] = set()
    at_once: dict[tuple[str, str], int] = {}

    async def time_out(peer: Peer, lane: str, *arguments: object) -> None:
        calling.add(key := (peer.path, lane))
        at_once[key] = max(len(calling), at_once.get(key, 0))
        await asyncio.sleep(0)
        calling.remove(key)
        raise TimeoutError

    async def main() -> None:
        node = make_node("n1")
        connection_limits = links.ConnectionLimits()
        nodes = {"n1": "http://127.0.0.1:1", "n2": "http://127.0.0.1:2"}
        rosters = [Roster(f"shard_{n}", "n1", nodes, bytes(16)) for n in range(20)]
        transports = [
            Transport(node.settings, r, node.group, connection_limits=connection_limits)
            for r in rosters
        ]
        for peer_transport in transports:
            peer_transport.start()
        await await_until(lambda: len(at_once) == 40, "a call of each lane")
        for peer_transport in transports:
            peer_transport.stop()

    monkeypatch.setattr(links, "open_stream", time_out)
    asyncio.run(main())
    assert max(at_once.values()) == links.CONNECTING_MAX
