"""Distribute the rows of selected apps across several replicated databases by shard key."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.shards.databases import all_shards, shard_databases
from raftdjango.utils.lazy_exports import lazy_exports

if TYPE_CHECKING:
    from raftdjango.shards.admin_middleware import AdminShardMiddleware
    from raftdjango.shards.current import NoShardChosen, current_shard
    from raftdjango.shards.keys import UnknownShardKey, shard
    from raftdjango.shards.middleware import ShardMiddleware
    from raftdjango.shards.router import ShardRouter

__all__ = [
    "AdminShardMiddleware",
    "NoShardChosen",
    "ShardMiddleware",
    "ShardRouter",
    "UnknownShardKey",
    "all_shards",
    "current_shard",
    "shard",
    "shard_databases",
]

# A settings module imports this package before models can be loaded.
__getattr__ = lazy_exports(
    __name__,
    {
        "AdminShardMiddleware": "admin_middleware",
        "NoShardChosen": "current",
        "current_shard": "current",
        "UnknownShardKey": "keys",
        "shard": "keys",
        "ShardMiddleware": "middleware",
        "ShardRouter": "router",
    },
)
