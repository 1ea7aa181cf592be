"""Distribute the rows of selected apps across several replicated databases by shard key."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from raftdjango.shards.databases import all_shards, shard_databases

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

_LAZY_IMPORTS = {
    "AdminShardMiddleware": "admin_middleware",
    "NoShardChosen": "current",
    "current_shard": "current",
    "UnknownShardKey": "keys",
    "shard": "keys",
    "ShardMiddleware": "middleware",
    "ShardRouter": "router",
}


def __getattr__(name: str) -> Any:
    """Import public names lazily so that settings modules can safely import this package."""
    if name not in _LAZY_IMPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_LAZY_IMPORTS[name]}"), name)
