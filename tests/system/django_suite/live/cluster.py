"""A cluster with the two databases that Django's tests need."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.harness import Cluster, applied_index
from tests.system.django_suite.live.settings import ALIASES


class LiveCluster(Cluster):
    """Three nodes, each of which serves one Raft group for each of the two aliases."""

    def __init__(self, directory: Path) -> None:
        # The timeout is generous, since these tests are not about speed on a busy machine.
        super().__init__(
            directory,
            django_settings="tests.system.django_suite.live.settings",
            COMMIT_TIMEOUT_S=30,
        )
        self.files = [f"{alias}.sqlite3" for alias in ALIASES]

    def environment(self, name: str) -> dict[str, str]:
        environment = super().environment(name)
        node: dict[str, Any] = json.loads(environment["CLUSTER_NODE"])
        node["databases"] = {alias: self.paths(alias, name)[0] for alias in ALIASES}
        node["replicas"] = {alias: self.paths(alias, name) for alias in ALIASES}
        return environment | {"CLUSTER_NODE": json.dumps(node)}

    def paths(self, alias: str, first: str = "n1") -> list[str]:
        """Return the paths of one database on all nodes, beginning with the node `first`."""
        names = [first, *(name for name in self.names if name != first)]
        return [str(self.directory / name / f"{alias}.sqlite3") for name in names]

    def index(self) -> int:
        """Return the total number of entries that the first node has applied from both logs."""
        return sum(applied_index(self.directory / self.names[0] / file) for file in self.files)
