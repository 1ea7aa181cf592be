"""Rejects a write to an overloaded page as soon as the gunicorn worker has accepted it.

In a rush, most requests are rejected. Giving each of them a thread and gunicorn's parser takes CPU
time from the requests that are served, and reads have to wait in the socket meanwhile.

This module only peeks at the request, and only recognizes the plain requests that the proxy sends.
Anything else, including a request that has not arrived completely, reaches the gate as usual.
"""

from __future__ import annotations

import os
import re
import socket
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import unquote

from raftdjango.consistency.cluster_page import PATH_SUFFIX
from raftdjango.middleware.admission.lanes import Kind
from raftdjango.middleware.admission.rejections import rejection, report_rejection

if TYPE_CHECKING:
    from raftdjango.middleware.admission.gate import RequestGate

REQUEST_BYTES_MAX = 64 * 1024

_WRITE = re.compile(rb"(?:POST|PUT|PATCH|DELETE) (/[^ ?]*)\S* HTTP/1\.1\r\n")
_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: (\d{1,9})\r\n")
_ACCEPT = re.compile(rb"\r\naccept: ([^\r]*)")


def reject_early(connection: socket.socket, gate: RequestGate) -> bool:
    """Respond with status 503 if the gate would, and return whether it did. This never blocks."""
    try:
        request = connection.recv(REQUEST_BYTES_MAX, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return False
    path = _path_of_write(request)
    if path is None or not gate.rejects_page(Kind.WRITE, path):
        return False
    head, separator, body = request.partition(b"\r\n\r\n")
    head = head.lower() + separator
    length = _CONTENT_LENGTH.search(head)
    if not separator or not length or int(length[1]) != len(body):
        return False
    report_rejection(gate.awaited_alias)
    with suppress(OSError):
        # If a connection is closed with unread data, the proxy gets a reset instead of a response.
        connection.recv(len(request), socket.MSG_DONTWAIT)
        connection.send(_response(head), socket.MSG_DONTWAIT)
    return True


def _path_of_write(request: bytes) -> str | None:
    """Return the path without its script prefix, unless the request may have a higher priority."""
    match = _WRITE.match(request)
    if not match:
        return None
    path = unquote(match[1]).removeprefix(os.environ.get("SCRIPT_NAME", ""))
    # Resolving the path could run the project's code, which must not block the worker's main loop.
    return None if path.endswith(PATH_SUFFIX) else path


def _response(head: bytes) -> bytes:
    accept = _ACCEPT.search(head)
    headers, body = rejection(accept[1].decode("latin-1") if accept else "")
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n{lines}\r\n".encode() + body
