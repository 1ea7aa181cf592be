"""A Django storage that keeps uploads in a replicated database to survive machine failures."""

from raftdjango.storage.backend import ReplicatedStorage
from raftdjango.storage.views import serve

__all__ = ["ReplicatedStorage", "serve"]
