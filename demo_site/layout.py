"""The demo's directories, ports and number of nodes.

Both the settings and `manage.py demo` use this module. All data is stored in a single directory,
so you can reset the demo by deleting that directory:

    .demo/demo.json         the number of nodes and the base port
    .demo/archive/          the archive of all writes, which the nodes share
    .demo/n1/db.sqlite3     node n1's default database, next to its file and shard databases
    .demo/n1/node.log       the output of n1's raftnode, next to site.log and worker.log
    .demo/n1/raft/          n1's Raft log and application socket
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from raftdjango.conf import NODE_ID_VARIABLE

BASE_DIR = Path(__file__).resolve().parent.parent
ARCHIVE_NAME = "archive"
DIRECTORY_VARIABLE = "DEMO_FOLDER"
NODES_VARIABLE = "DEMO_NODES"
BASE_PORT_VARIABLE = "DEMO_BASE_PORT"
DNS_PORT_OFFSET = 500
SITE_PORT_OFFSET = 1000


@dataclass(frozen=True)
class Layout:
    """The number of nodes in a demo cluster and the base port used to derive their ports."""

    nodes: int = 3
    base_port: int = 7000

    @property
    def node_ids(self) -> list[str]:
        """The ids of all nodes: `n1`, `n2` and so on."""
        return [f"n{number}" for number in range(1, self.nodes + 1)]

    def raft_port(self, node_id: str) -> int:
        """Return the port of a node's raftnode."""
        return self.base_port + int(node_id.removeprefix("n"))

    def site_port(self, node_id: str) -> int:
        """Return the port of a node's website."""
        return self.raft_port(node_id) + SITE_PORT_OFFSET

    def dns_port(self, node_id: str) -> int:
        """Return the UDP and TCP port of a node's DNS responder."""
        return self.raft_port(node_id) + DNS_PORT_OFFSET

    def raft_url(self, node_id: str) -> str:
        """Return the URL of a node's raftnode."""
        return f"http://127.0.0.1:{self.raft_port(node_id)}"

    def site_url(self, node_id: str) -> str:
        """Return the URL of a node's website."""
        return f"http://127.0.0.1:{self.site_port(node_id)}/"


def manage_command(arguments: str, *, node_id: str | None = None) -> str:
    """Return a `manage.py` command line that the user can run from the project directory."""
    python = Path(sys.executable)
    if python.is_relative_to(BASE_DIR):
        python = python.relative_to(BASE_DIR)
    words = []
    if node_id:
        words.append(f"{NODE_ID_VARIABLE}={node_id}")
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        words.append(f"{DIRECTORY_VARIABLE}={shlex.quote(directory)}")
    words.append(f"{python} manage.py {arguments}")
    return " ".join(words)


def manage_command_template() -> str:
    """Return a command that runs `manage.py` as the node `{node}`, from any directory."""
    words = [f"{NODE_ID_VARIABLE}={{node}}"]
    if os.environ.get(DIRECTORY_VARIABLE):
        words.append(f"{DIRECTORY_VARIABLE}={shlex.quote(str(demo_directory()))}")
    return " ".join([*words, shlex.join([sys.executable, str(BASE_DIR / "manage.py")])])


def kill_command(directory: Path, node_id: str) -> str:
    """Return a shell command that kills a node's raftnode, which simulates a machine failure."""
    lock = directory / node_id / "raft" / "lock"
    return f"kill -9 $(cat {shlex.quote(str(lock))})"


def demo_directory() -> Path:
    """Return the demo's directory: `$DEMO_FOLDER` if set, or `.demo` next to manage.py."""
    return Path(os.environ.get(DIRECTORY_VARIABLE) or BASE_DIR / ".demo").absolute()


def saved_layout(directory: Path) -> Layout | None:
    """Return the layout saved in `directory`, or None if no layout has been saved."""
    try:
        saved = json.loads((directory / "demo.json").read_text())
        return Layout(nodes=int(saved["nodes"]), base_port=int(saved["base_port"]))
    except FileNotFoundError:
        return None


def save_layout(directory: Path, layout: Layout) -> None:
    """Save the layout in `directory` so that later runs can reuse it.

    The Raft log records the nodes' addresses, so existing data only works with its original layout.
    """
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "demo.json").write_text(json.dumps(asdict(layout)))


def current_layout() -> Layout:
    """Return the layout to use.

    Environment variables take precedence over the saved layout. The default is three nodes,
    starting at port 7001.
    """
    saved = saved_layout(demo_directory()) or Layout()
    return Layout(
        nodes=int(os.environ.get(NODES_VARIABLE) or saved.nodes),
        base_port=int(os.environ.get(BASE_PORT_VARIABLE) or saved.base_port),
    )
