"""Runs one node of the key-value store as a process.

Members connect to the node's port. Clients connect to the next port, send one line and get one line
back. The process exits when its node has stopped, so that a supervisor can restart it.
"""

import asyncio
import sys
from functools import partial
from pathlib import Path

from raftcore import AddLearner, Config, Membership, NotLeader, Promote, Refused, Remove

from machine import KeyValues, Rejected
from node import RequestFailed, Stopped
from tcp import Address, TcpNode


def parsed(address: str) -> Address:
    host, _, port = address.rpartition(":")
    return host, int(port)


async def answer(server: TcpNode, words: list[str]) -> str:
    node, call = server.node, server.call
    match words:
        case ["set", key, value]:
            done = call(node.propose, f"{key}={value}".encode())
        case ["get", key]:
            done = call(node.read, key)
        case ["add", name]:
            done = call(node.change, [AddLearner(name)])
        case ["promote", name]:
            done = call(node.change, [Promote(name)])
        case ["remove", name]:
            done = call(node.change, [Remove(name)])
        case ["transfer", name]:
            return f"ok {call(node.transfer, name)}"
        case ["status"]:
            status = node.core.status(server.now_ms())
            return f"ok {status.role.name}, term {status.term}, applied {status.applied_index}"
        case _:
            return "refused: set, get, add, promote, remove, transfer or status"
    return f"ok {await asyncio.wrap_future(done)}"


async def serve(
    server: TcpNode, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Answer one line of a client."""
    try:
        try:
            reply = await answer(server, (await reader.readline()).decode().split())
        except NotLeader as refusal:
            address = server.address(refusal.leader) if refusal.leader else None
            reply = "leader {}:{}".format(*address) if address else "leader"
        except (Refused, Rejected, ValueError) as refusal:
            reply = f"refused: {refusal}"
        except (RequestFailed, Stopped) as error:
            reply = f"again: {error}"
        writer.write(f"{reply}\n".encode())
        await writer.drain()
    except OSError:
        pass  # the client has disconnected
    finally:
        writer.close()


async def main(own: str, folder: str, *founders: str) -> None:
    name, _, listens = own.partition("=")
    book = dict(founder.split("=") for founder in founders)
    machine = KeyValues()

    def address(member: str) -> Address | None:
        """Return a member's address: a founder's from the command line, others' from the store."""
        known = book.get(member) or machine.query(f"address/{member}")
        return parsed(known) if known else None

    members = Membership(frozenset(book))
    server = TcpNode(Config(name, snapshots=True), Path(folder) / name, members, machine, address)
    host, port = parsed(listens)
    await server.start((host, port))
    clients = await asyncio.start_server(partial(serve, server), host, port + 1)
    try:
        sys.exit(f"{name} has stopped: {await server.ended!r}")
    finally:
        clients.close()
        await server.close()


if __name__ == "__main__":
    if len(sys.argv) < 4:
        sys.exit("python server.py NAME=HOST:PORT FOLDER FOUNDER=HOST:PORT ...")
    asyncio.run(main(*sys.argv[1:]))
