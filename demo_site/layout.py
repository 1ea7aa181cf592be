"""The demo's folders, ports and number of nodes, which the settings and `manage.py demo` share.

One folder holds everything, so removing that folder resets the demo:

    .demo/demo.json         the number of nodes and the base port
    .demo/n1/db.sqlite3     the database of node n1; those of files and shards are beside it
    .demo/n1/node.log       what its raftnode has logged; site.log and worker.log are beside it
    .demo/n1/raft/          the Raft log and worker socket of node n1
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
FOLDER_VARIABLE = "DEMO_FOLDER"
NODES_VARIABLE = "DEMO_NODES"
BASE_PORT_VARIABLE = "DEMO_BASE_PORT"
DNS_PORT_OFFSET = 500
SITE_PORT_OFFSET = 1000


@dataclass(frozen=True)
class Layout:
    """The number of nodes in a demo cluster, and the base port from which their ports
    are derived."""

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
        """Return the port of a node's web site."""
        return self.raft_port(node_id) + SITE_PORT_OFFSET

    def dns_port(self, node_id: str) -> int:
        """Return the port, for UDP and TCP, of a node's DNS responder."""
        return self.raft_port(node_id) + DNS_PORT_OFFSET

    def raft_url(self, node_id: str) -> str:
        """Return the URL of a node's raftnode."""
        return f"http://127.0.0.1:{self.raft_port(node_id)}"

    def site_url(self, node_id: str) -> str:
        """Return the URL of a node's web site."""
        return f"http://127.0.0.1:{self.site_port(node_id)}/"


def manage_command(arguments: str, *, node_id: str = "") -> str:
    """Return a `manage.py` command line that the user can paste into a shell in the project's
    folder.
    """
    python = Path(sys.executable)
    shown = python.relative_to(BASE_DIR) if python.is_relative_to(BASE_DIR) else python
    directory = os.environ.get(FOLDER_VARIABLE)
    variables = [
        f"{NODE_ID_VARIABLE}={node_id} " if node_id else "",
        f"{FOLDER_VARIABLE}={shlex.quote(directory)} " if directory else "",
    ]
    return f"{''.join(variables)}{shown} manage.py {arguments}"


def demo_folder() -> Path:
    """Return the demo's data folder: `$DEMO_FOLDER` if set, and otherwise `.demo`
    beside manage.py."""
    return Path(os.environ.get(FOLDER_VARIABLE) or BASE_DIR / ".demo").absolute()


def saved_layout(directory: Path) -> Layout | None:
    """Return the layout with which the data in `folder` was created, or None if none is saved."""
    try:
        saved = json.loads((directory / "demo.json").read_text())
        return Layout(nodes=int(saved["nodes"]), base_port=int(saved["base_port"]))
    except FileNotFoundError:
        return None


def save_layout(directory: Path, layout: Layout) -> None:
    """Save the layout beside the data, which depends on it because the log holds the nodes'
    addresses.
    """
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "demo.json").write_text(json.dumps(asdict(layout)))


def current_layout() -> Layout:
    """Return the layout from the environment, or else the saved one, or else three nodes from port
    7001.
    """
    saved = saved_layout(demo_folder()) or Layout()
    return Layout(
        nodes=int(os.environ.get(NODES_VARIABLE) or saved.nodes),
        base_port=int(os.environ.get(BASE_PORT_VARIABLE) or saved.base_port),
    )
