"""The chat example on uvicorn, with WebSocket clients on three members and a replica."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import ExitStack, closing, suppress

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from tests.support.harness import ROOT, Cluster, Server, dump, free_ports
from tests.support.waiting import TIMEOUT_S, await_until

pytestmark = pytest.mark.cluster

MESSAGES_PER_CLIENT = 20


@pytest.fixture
def cluster(tmp_path):
    settings = "tests.system.channels.settings"
    with Cluster(tmp_path, django_settings=settings, COMMIT_TIMEOUT_S=TIMEOUT_S) as cluster:
        cluster.start_and_migrate()
        cluster.add_replica("r1", cluster.leader())
        cluster.await_ready("r1")
        yield cluster


@pytest.fixture
def servers(cluster):
    with ExitStack() as stack:
        servers = {}
        for name, port in zip(cluster.machines, free_ports(4), strict=True):
            command = [sys.executable, "-m", "uvicorn", "demo_site.chat.asgi:application"]
            command += ["--host", "127.0.0.1", "--port", str(port), "--lifespan", "off"]
            log = cluster.directory / name / "uvicorn.log"
            environment = cluster.environment(name)
            server = Server(command, port=port, log=log, environment=environment, cwd=ROOT)
            servers[name] = stack.enter_context(closing(server))
            server.launch()
        for server in servers.values():
            server.wait()
        yield servers


class Browser:
    """A WebSocket client that records everything that it receives."""

    async def open(self, port):
        self.received = []
        self.socket = await connect(
            f"ws://127.0.0.1:{port}/chat/",
            origin="http://127.0.0.1",
            proxy=None,
            open_timeout=TIMEOUT_S,
            ping_interval=None,
        )
        self.listener = asyncio.create_task(self.listen())
        return self

    async def listen(self):
        with suppress(ConnectionClosed):
            async for data in self.socket:
                message = json.loads(data)
                self.received.append(message.get("text") or message["error"])

    async def say(self, *texts):
        for text in texts:
            await self.socket.send(text)
            await self.hear(text)

    async def hear(self, text):
        await await_until(lambda: text in self.received, f"the message {text!r}")


def test_messages_arrive_once_and_in_order_across_a_resync_failover_and_restore(cluster, servers):
    backup = str(cluster.directory / "backup.sqlite3")

    async def chat():
        browsers = {name: await Browser().open(server.port) for name, server in servers.items()}
        follower = cluster.followers()[0]
        await browsers[follower].say("before the resync")
        await asyncio.to_thread(cluster.raftctl, follower, "resync", "--yes")
        await asyncio.to_thread(cluster.await_ready, follower)
        leader = cluster.leader()
        victim = browsers.pop(leader)
        await victim.say("first")
        survivor = next(iter(browsers))
        texts = {name: [f"{name} {n}" for n in range(MESSAGES_PER_CLIENT)] for name in browsers}
        talking = asyncio.gather(*(browsers[name].say(*texts[name]) for name in browsers))
        await victim.hear(texts[survivor][2])
        servers[leader].kill()
        cluster.kill(leader)
        await talking

        await asyncio.to_thread(cluster.raftctl, survivor, "backup", backup)
        await browsers[survivor].say("after the backup")
        for browser in browsers.values():  # The restore would discard an undelivered message.
            await browser.hear("after the backup")
        await asyncio.to_thread(cluster.raftctl, survivor, "restore", backup, "--yes")
        assert dump(cluster.database(survivor))["raft_channel_message"] == []
        await browsers[survivor].say("last")

        for browser in browsers.values():
            await browser.hear("last")
            await browser.socket.close()
        await asyncio.gather(*(browser.listener for browser in (victim, *browsers.values())))
        return texts, victim.received, [browser.received for browser in browsers.values()]

    texts, partial_transcript, transcripts = asyncio.run(chat())
    complete = transcripts[0]
    assert complete[:2] == ["before the resync", "first"]
    assert complete[-2:] == ["after the backup", "last"]
    assert len(complete) == 4 + 3 * MESSAGES_PER_CLIENT
    for name, sent in texts.items():
        assert [text for text in complete if text.startswith(name)] == sent
    assert transcripts == [complete] * 3
    assert partial_transcript == complete[: len(partial_transcript)]
