"""Run a simulated machine with a different `NODES` setting."""

from __future__ import annotations

from dataclasses import replace

from tests.support.node.nodes import make_table, run_sql


def set_nodes(cluster, name, nodes):
    cluster[name].settings = replace(cluster.settings(name), nodes=nodes)


def run_alone(cluster, name):
    """Run a machine as a cluster of its own, write one note, and restore its `NODES`."""
    nodes = cluster.settings(name).nodes
    set_nodes(cluster, name, {name: nodes[name]})
    cluster.start(name).await_ready(name)
    make_table(cluster.client(name))
    run_sql(cluster.client(name), "INSERT INTO note VALUES (1, 'alone')")
    cluster.stop(name)
    set_nodes(cluster, name, nodes)
