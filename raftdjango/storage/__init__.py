"""A storage backend that keeps uploads in a replicated database to protect against machine loss."""

from raftdjango.storage.backend import ReplicatedStorage
from raftdjango.storage.views import serve

__all__ = ["ReplicatedStorage", "serve"]
