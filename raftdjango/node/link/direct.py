"""Connections to peers that bypass other apps' monkey patches of the networking libraries.

An app may patch `requests`, `urllib3`, `socket` or `ssl`, for example to prevent its webhooks from
reaching private IP addresses. Such a patch would also block requests to peers. The patches must
remain in place for the app's own requests, so this module defines private subclasses that retain
the original methods.

`management/isolation.py` imports this module before any app's models are imported and before any
`ready()` method runs.
"""

from __future__ import annotations

import socket
from inspect import isfunction
from socket import SocketType, getaddrinfo
from typing import TYPE_CHECKING, Any, TypeVar

import requests
from requests.adapters import HTTPAdapter
from urllib3 import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.connection import HTTPConnection, HTTPSConnection

# That module keeps the original `ssl.create_default_context`, so it must be imported as early.
import raftdjango.backends.node_client.peer_trust  # noqa: F401

if TYPE_CHECKING:
    from collections.abc import Callable

Class = TypeVar("Class", bound=type)


def _with_original_methods(subclass: Class) -> Class:
    """Copy inherited methods into a class so that later patches to its bases do not affect it."""
    for name in dir(subclass):
        owner = next(base for base in subclass.__mro__ if name in vars(base))
        if isfunction(method := vars(owner)[name]):
            setattr(subclass, name, method)
    return subclass


class _DirectSocket(socket.socket):
    def connect(self, address: Any) -> None:
        SocketType.connect(self, address)  # `SocketType` is a C type and cannot be patched.


def direct_socket(address_info: tuple[Any, ...]) -> socket.socket:
    """Return an unconnected socket for one result of `getaddrinfo`."""
    family, kind, protocol, _, _ = address_info
    return _DirectSocket(family, kind, protocol)


def direct_connection(host: str, port: int, timeout_s: Any) -> socket.socket:
    """Connect to the first of the host's IP addresses that accepts the connection."""
    try:
        address_infos = getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as error:  # A label in the host name is empty or too long.
        raise socket.gaierror(socket.EAI_NONAME, str(error)) from error
    failure = OSError(f"The host {host} has no IP address.")
    for address_info in address_infos:
        try:
            return _connect_to(address_info, timeout_s)
        except OSError as error:
            failure = error
    raise failure


def _connect(connection: HTTPConnection) -> socket.socket:
    return direct_connection(connection.host, connection.port, connection.timeout)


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
    """A transport adapter that uses the unpatched connection classes from this module."""

    def __init__(self, tls_options: Callable[[], dict[str, Any]]) -> None:
        """`tls_options` returns urllib3's `ssl_context` and `server_hostname` for a request."""
        _initialize_adapter(self, pool_maxsize=1, max_retries=0)
        self.poolmanager.pool_classes_by_scheme = {"http": _Pool, "https": _TlsPool}
        self._tls_options = tls_options

    def get_connection_with_tls_context(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the pool for a request, and ignore the TLS options of the session."""
        options = self._tls_options() if request.url.startswith("https:") else None
        return self.poolmanager.connection_from_url(request.url, pool_kwargs=options)

    def cert_verify(self, *args: Any, **kwargs: Any) -> None:
        """Leave the verification to the context, to which `requests` would add the public CAs."""


_initialize_adapter = HTTPAdapter.__init__


@_with_original_methods
class DirectSession(requests.Session):
    """A `requests` session that retains the original, unpatched methods."""
