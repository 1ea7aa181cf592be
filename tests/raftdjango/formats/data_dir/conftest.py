from tests.support.node.fixtures import cluster, loop, node, small_logs

__all__ = ["cluster", "loop", "node", "small_logs"]
