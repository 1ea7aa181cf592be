from __future__ import annotations

import pytest

from tests.node.nodes import make_table
from tests.simulated_nodes.cluster import Cluster


@pytest.fixture
def cluster():
    """Three simulated nodes that have settled, with the table `note`."""
    with Cluster(3) as cluster:
        cluster.version = make_table(cluster.form().client("n1"))
        cluster.settle()
        yield cluster
