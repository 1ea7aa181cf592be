"""A client for `server.py`, which finds the leader and retries writes with an unknown outcome.

Retrying is safe here, since setting a key twice changes nothing.
"""

import socket
import sys
import time
from itertools import cycle


def ask(addresses: list[str], line: str, timeout_s: float = 30) -> str:
    """Ask the known leader, or one node after the other, until one answers."""
    others, reply, end = cycle(addresses), "no node answers", time.monotonic() + timeout_s
    address = next(others)
    while time.monotonic() < end:
        host, _, port = address.rpartition(":")
        try:
            with socket.create_connection((host, int(port) + 1), timeout=5) as connection:
                connection.sendall(f"{line}\n".encode())
                reply = connection.makefile().readline().strip()
        except OSError as error:
            reply = f"again: {error}"
        if reply.startswith(("ok", "refused")):
            return reply
        address = reply.removeprefix("leader ") if reply.startswith("leader ") else next(others)
        time.sleep(0.1)
    raise TimeoutError(reply)


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit("python client.py HOST:PORT[,HOST:PORT...] set colour red")
    print(ask(sys.argv[1].split(","), " ".join(sys.argv[2:])))
