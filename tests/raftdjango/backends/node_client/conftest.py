from tests.support.node.fixtures import cluster, loop, node

__all__ = ["cluster", "loop", "node"]
