"""Clients that stay on one machine, so that each kind of client meets each side of a fault.

A writer on each machine keeps overwriting one row, and the watchers only read that row. A stale
answer can therefore be blamed on one kind of watcher. The callers have rows of their own.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from tests.system.workloads.api.client import CLICKS, PROTOCOLS, Client, Request
from tests.system.workloads.api.flows import FIELDS, Flow
from tests.system.workloads.api.site import Site
from tests.system.workloads.history import Operation, Outcome

WRITER = "writer"
LOOP = "loop"
CALLERS = {f"{protocol}-caller": protocol for protocol in PROTOCOLS}
"""Views that create a row through another machine's API, and then read that row."""
READERS = {reader: reader for reader in (*PROTOCOLS, *CLICKS, "task", LOOP)} | CALLERS
"""The reader that serves each kind of watcher."""
KEY = "watched row"
ASYNC_PATH = "/step/in-coroutine"
PAUSE_S = 0.3


def create_row(site: Site, name: str) -> str:
    """Create the row on all machines, and return its name."""
    _perform(site, site.names[0], "wsgi", _step("create", name, title=""))
    site.assert_equal()
    return name


def flows(site: Site, machine: str, row: str, kinds: Sequence[str]) -> dict[str, Flow]:
    """Return the flows of one machine's writer and watchers, apart from its loop."""
    found = {WRITER: Flow(partial(_write, row))}
    for kind in kinds:
        if kind != LOOP:
            send = partial(_call, site, machine) if kind in CALLERS else partial(_read, row)
            found[kind] = Flow(send, (READERS[kind],))
    return found


def api_call(
    site: Site, machine: str, callee: str, name: str, table: str, first_table: str
) -> dict[str, Any]:
    """Return a step that reads `first_table`, has `callee` create a row, and looks for the row."""
    return {
        "action": "call_api",
        "table": table,
        "name": name,
        "first_table": first_table,
        "callee": str(site.processes[callee].web["wsgi"].path),
        "round_trip_s": sum(site.links.round_trips_s.get(end, 0) for end in (machine, callee)),
    }


@contextmanager
def looping(site: Site, row: str, history: Path) -> Iterator[None]:
    """Let a thread on each machine read the row without a pause, and log next to `history`."""
    with ExitStack() as stack:
        for machine in site.names:
            options = {"name": row, "output": f"{history}.{machine}"}
            _perform(site, machine, "command", {"action": "start_loop", "values": options})
            stack.callback(_perform, site, machine, "command", {"action": "stop_loop"})
        yield


def reads_of_loops(history: Path) -> Iterator[Operation]:
    for path in history.parent.glob(f"{history.name}.*"):
        machine = path.suffix[1:]
        argument = {"request": "a query", "server": f"{machine}/{LOOP}"}
        for line in path.read_text().split("\n")[:-1]:  # The last line may be incomplete.
            called, returned, title, error = json.loads(line)
            ending = (Outcome.FAIL, None, error) if error else (Outcome.OK, {KEY: title or None})
            yield Operation(LOOP, machine, LOOP, "read", argument, called, returned, *ending)


def _write(row: str, client: Client) -> None:
    title = client.unique()
    client.write(Request("POST", "/step", _step("overwrite", row, title=title)), {KEY: title})


def _read(row: str, client: Client) -> None:
    client.read(Request("GET", "/step", _step("read", row)), {KEY: "title"})


def _call(site: Site, machine: str, client: Client) -> None:
    rng = client.rng
    callee = rng.choice([name for name in site.names if name != machine])
    name = client.unique()
    step = api_call(site, machine, callee, name, *rng.choices([*FIELDS], k=2))
    request = Request("POST", rng.choice(["/step", ASYNC_PATH]), step)
    client.write_and_read(request, f"row/{name}", name, callee)


def _step(action: str, row: str, **values: str) -> dict[str, Any]:
    return {"action": action, "table": "documents", "name": row, "values": values}


def _perform(site: Site, machine: str, reader: str, step: dict[str, Any]) -> None:
    response = site.processes[machine].send(reader, Request("POST", "/step", step))
    assert response.status == HTTPStatus.OK, response
