"""Connections to peers that other apps' patches of the network libraries do not affect.

An app may patch `requests`, `urllib3`, `socket` or `ssl`, for example to keep its webhooks from
reaching private addresses. Peers have exactly such addresses. The patches have to stay in place for
the app's own requests, so this module has private subclasses with the original methods.

`management/isolation.py` imports this module before any app's `models` or `ready()` has run.
"""

from __future__ import annotations

import socket
from inspect import isfunction
from socket import SocketType, getaddrinfo
from ssl import create_default_context
from typing import Any, TypeVar

import requests
from requests.adapters import HTTPAdapter
from urllib3 import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.connection import HTTPConnection, HTTPSConnection

__all__ = ["DirectAdapter", "DirectSession", "create_default_context", "direct_socket"]

Class = TypeVar("Class", bound=type)


def _with_original_methods(subclass: Class) -> Class:
    """Copy the inherited methods into a class, so that later patches of its bases miss it."""
    for name in dir(subclass):
        owner = next(base for base in subclass.__mro__ if name in vars(base))
        if isfunction(method := vars(owner)[name]):
            setattr(subclass, name, method)
    return subclass


class _DirectSocket(socket.socket):
    def connect(self, address: Any) -> None:
        SocketType.connect(self, address)  # This is the class in C, which cannot be patched.


def direct_socket(address_info: tuple[Any, ...]) -> socket.socket:
    """Return an unconnected socket for one result of `getaddrinfo`."""
    family, kind, protocol, _, _ = address_info
    return _DirectSocket(family, kind, protocol)


def _connect(connection: HTTPConnection) -> socket.socket:
    """Connect to the first of the host's IP addresses that accepts."""
    try:
        found = getaddrinfo(connection.host, connection.port, type=socket.SOCK_STREAM)
    except UnicodeError as error:  # The name has an empty or an overlong label.
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from error
    failure = OSError(f"The host {connection.host} has no IP address.")
    for address_info in found:
        try:
            return _connect_to(address_info, connection.timeout)
        except OSError as error:
            failure = error
    raise failure


def _connect_to(address_info: tuple[Any, ...], timeout_s: Any) -> socket.socket:
    connection = direct_socket(address_info)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(timeout_s)
        connection.connect(address_info[4])
    except BaseException:
        connection.close()
        raise
    return connection


@_with_original_methods
class _Connection(HTTPConnection):
    _new_conn = _connect


@_with_original_methods
class _TlsConnection(HTTPSConnection):
    _new_conn = _connect


@_with_original_methods
class _Pool(HTTPConnectionPool):
    ConnectionCls = _Connection


@_with_original_methods
class _TlsPool(HTTPSConnectionPool):
    ConnectionCls = _TlsConnection


@_with_original_methods
class DirectAdapter(HTTPAdapter):
    """An adapter that uses the connections of this module."""

    def __init__(self, *, pool_maxsize: int, max_retries: int) -> None:
        _initialize_adapter(self, pool_maxsize=pool_maxsize, max_retries=max_retries)
        self.poolmanager.pool_classes_by_scheme = {"http": _Pool, "https": _TlsPool}


_initialize_adapter = HTTPAdapter.__init__


@_with_original_methods
class DirectSession(requests.Session):
    """A session with the original methods of `requests`."""
