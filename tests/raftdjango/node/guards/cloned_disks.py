"""Clone a member's disk onto a new simulated machine."""

from __future__ import annotations

MEMBERS = "n1", "n2", "n3"
STAGING = {name: f"http://staging-{name}" for name in MEMBERS}


def copy_of(cluster, name, nodes=STAGING):
    """Add a machine with a copy of a member's disk and this `NODES`, and return its name."""
    network = cluster.network
    copy = f"staging-{name}"
    before = dict(network.machines)
    cluster.add(copy, node_id=name, nodes=nodes).put_image(cluster[name].take_image())
    # The clone has the member's settings, but must not take over its address.
    network.machines |= before
    return copy
