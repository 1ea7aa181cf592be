from tests.support.peers.fixtures import long_node_timeouts

__all__ = ["long_node_timeouts"]
