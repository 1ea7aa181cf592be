"""The gunicorn worker rejects only complete, plain writes to an overloaded page by itself."""

import http.client
import json
import math
import socket
from unittest import mock

import pytest

from raftdjango.middleware.admission.gate import RequestGate
from raftdjango.middleware.admission.lanes import Kind
from raftdjango.web import gunicorn_worker
from raftdjango.web.gunicorn_worker import reject_early

WRITE = b"POST /k%C3%A4se/1?a=b HTTP/1.1\r\nAccept: application/json\r\nContent-Length: 2\r\n\r\nab"


@pytest.fixture
def gate(monkeypatch):
    monkeypatch.setattr(gunicorn_worker, "report_rejection", mock.Mock())
    gate = RequestGate(1, timeout_s=35)
    for page in [("", "käse", None), ("", None, None, None, "")]:
        gate.add_lane(Kind.WRITE, page)
        gate._page_lanes[Kind.WRITE][page].record_expected_wait(math.inf, now=math.inf)
    return gate


@pytest.fixture
def sockets():
    proxy, worker = socket.socketpair()
    with proxy, worker:
        yield proxy, worker


@pytest.mark.parametrize("prefix", ["", "/shop"])
def test_a_write_gets_the_usual_rejection(gate, sockets, monkeypatch, prefix):
    proxy, worker = sockets
    monkeypatch.setenv("SCRIPT_NAME", prefix)
    proxy.sendall(WRITE.replace(b"POST ", f"POST {prefix}".encode()))
    assert reject_early(worker, gate)
    worker.close()
    with http.client.HTTPResponse(proxy) as response:
        response.begin()
        assert (response.status, response.headers["Retry-After"]) == (503, "15")
        assert json.load(response)["code"] == "overloaded"
    assert proxy.recv(1) == b""  # Unread data would cause a reset.
    gunicorn_worker.report_rejection.assert_called_once()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xff\x00",
        WRITE[:-1],
        WRITE[:-4],
        WRITE.replace(b"POST", b"GET"),
        WRITE.replace(b"k%C3%A4se", b"login"),
        WRITE.replace(b"k%C3%A4se/1", b"admin/raftdjango/cluster/"),
        WRITE.replace(b"Content-Length: 2", b"Transfer-Encoding: chunked"),
    ],
)
def test_any_other_request_is_left_unread(gate, sockets, data):
    proxy, worker = sockets
    proxy.sendall(data)
    assert not reject_early(worker, gate)
    proxy.close()
    assert worker.recv(1000) == data
