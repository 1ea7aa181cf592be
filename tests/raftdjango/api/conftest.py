from tests.support.peers.fixtures import patient_nodes

__all__ = ["patient_nodes"]
