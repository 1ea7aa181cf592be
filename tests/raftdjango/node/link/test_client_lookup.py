"""A node finds its peers: with a slow or dead name server, and after their addresses change."""

from __future__ import annotations

import asyncio
import socket
from typing import Any

import pytest

from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.node.link import client as calls
from tests.support.harness import free_ports
from tests.support.peers.callers import HEARTBEAT
from tests.support.peers.nodes import Node, make_node, running
from tests.support.waiting import await_until


class Resolver:
    """Replaces the event loop's resolver, and resolves every name to the loopback address."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, delay_s: float = 0) -> None:
        self.queries = 0
        self.delay_s = delay_s
        self.error: OSError | None = None
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", self._answer)

    async def _answer(self, host: str, port: int, **options: Any) -> Any:
        self.queries += 1
        await asyncio.sleep(self.delay_s)
        if self.error is not None:
            raise self.error
        return socket.getaddrinfo("127.0.0.1", port, **options)


async def fail_again(node: Node, times: int) -> None:
    """Wait until the node has failed to reach n2 `times` more times."""
    for _ in range(times):
        node.group.lost.clear()
        node.transport.send("n2", HEARTBEAT)
        await await_until(lambda: node.group.lost, "another attempt")


def test_a_look_up_may_take_longer_than_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "CONNECT_TIMEOUT_S", 0.5)

    async def main() -> None:
        Resolver(monkeypatch, delay_s=0.6)
        async with running(make_node("n1"), make_node("n2")) as (n1, _):
            await await_until(lambda: n1.transport._link_by_name["n2"].control.outgoing, "a stream")

    asyncio.run(main())


@pytest.mark.parametrize("error", [None, socket.gaierror(socket.EAI_NONAME, "Name not known")])
def test_a_dead_peer_costs_few_queries(
    monkeypatch: pytest.MonkeyPatch, error: OSError | None, caplog: Any
) -> None:
    monkeypatch.setattr(calls, "REFRESH_INTERVAL_S", 3600)

    async def main() -> None:
        resolver = Resolver(monkeypatch)
        resolver.error = error
        n1 = make_node("n1")
        await n1.listen()
        await n1.join({"n1": n1.url, "n2": f"http://n2.example:{free_ports(1)[0]}"})
        await fail_again(n1, 5)
        assert n1.transport.faults() == {}
        await n1.stop()
        assert resolver.queries == 1

    asyncio.run(main())
    assert ("Name not known" if error else "Connection refused") in caplog.text


def test_peer_whose_name_resolves_to_loopback_is_reached_once_the_name_is_corrected(
    monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr(calls, "REFRESH_INTERVAL_S", 0)
    hosts = {"app2": "127.0.1.1"}

    async def resolve(host: str, port: int, **options: Any) -> Any:
        return socket.getaddrinfo(hosts.get(host, host), port, **options)

    async def main() -> None:
        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
        n1, n2 = make_node("n1"), make_node("n2")
        await n1.listen()
        await n2.listen()
        for node in (n1, n2):
            await node.join({"n1": n1.url, "n2": n2.url.replace("127.0.0.1", "app2")})
        advice = "address 127.0.1.1. If app2 is another machine, correct its line in /etc/hosts."
        await await_until(lambda: advice in caplog.text, "the advice")
        hosts["app2"] = "127.0.0.1"
        await await_until(lambda: n1.transport._link_by_name["n2"].control.outgoing, "a stream")
        await n1.stop()
        await n2.stop()

    asyncio.run(main())


def test_the_last_answer_serves_until_there_is_a_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "REFRESH_INTERVAL_S", 0)

    async def main() -> None:
        resolver = Resolver(monkeypatch)
        host = calls.HostLookup("n2.example", 7001)
        resolver.error = failure = socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
        with pytest.raises(socket.gaierror, match="Temporary failure"):
            await host.addresses()
        resolver.error = None
        first = await host.addresses()
        resolver.error = failure
        for _ in range(3):
            assert await host.addresses() is first
            await await_until(lambda: host._task is None, "the answer")
        resolver.error = None
        assert await host.addresses() is first
        await await_until(lambda: host._task is None, "the answer")
        resolver.delay_s = 3600
        assert await host.addresses() is not first

    asyncio.run(main())


def test_streams_leave_an_address_that_the_peer_has_given_up() -> None:
    """The old address may still answer, as the plain port behind a new TLS proxy does."""

    async def main() -> None:
        moved = make_node("n2")
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            lanes = n1.transport._link_by_name["n2"].lanes.values()
            await await_until(lambda: all(lane.outgoing for lane in lanes), "the streams")
            await moved.listen()
            await moved.join(dict(n2.roster.nodes))
            n1.roster.set_members([MemberRow("n1", n1.url), MemberRow("n2", moved.url)])
            n1.transport.on_members()
            await await_until(lambda: all(lane.outgoing for lane in lanes), "the new streams")
            n1.transport.send("n2", HEARTBEAT)
            await await_until(lambda: n2.group.items or moved.group.items, "the heartbeat")
            await moved.stop()
            assert moved.group.items == [HEARTBEAT]

    asyncio.run(main())
