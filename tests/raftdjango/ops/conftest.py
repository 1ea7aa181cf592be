from tests.support.node.fixtures import cluster, small_logs

__all__ = ["cluster", "small_logs"]
