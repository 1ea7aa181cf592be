"""Ports for a demo that runs at the same time as other tests."""

from __future__ import annotations

from demo_site.layout import Layout
from tests.support.harness.ports import allow_udp, free_base_port


def free_layout() -> Layout:
    """Return a layout of three nodes whose ports are reserved."""
    zero = Layout(3, base_port=0)
    kinds = (zero.raft_port, zero.dns_port, zero.site_port)
    layout = Layout(3, free_base_port(*(port(node) for node in zero.node_ids for port in kinds)))
    for node in layout.node_ids:
        allow_udp(layout.dns_port(node))
    return layout
