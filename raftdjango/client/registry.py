"""Chooses the client for a database alias: a `SocketClient`, unless another is registered."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.client.socket import SocketClient

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.client.interface import NodeClient

_factories: dict[str, Callable[[], NodeClient]] = {}


def connect(alias: str) -> NodeClient:
    """Return a client for a database alias. The client connects when it is first used."""
    if factory := _factories.get(alias):
        return factory()
    return SocketClient(alias, pooled=True)


def use_client(alias: str, factory: Callable[[], NodeClient] | None) -> None:
    """Make `connect(alias)` call `factory` from now on. None restores the default."""
    if factory is None:
        _factories.pop(alias, None)
    else:
        _factories[alias] = factory
