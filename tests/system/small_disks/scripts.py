"""Uploads files through both web servers' applications, and runs commands."""

import asyncio
import io
import random
import socket
from wsgiref.util import FileWrapper

from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.management import call_command
from django.http import HttpResponse
from django.test import RequestFactory
from django.urls import path

from raftdjango.middleware.admission.gate import RequestGate
from raftdjango.web import asgi_server, wsgi

MIB = 1 << 20


def save(request):
    upload = request.FILES["file"]
    assert upload.temporary_file_path().endswith(".upload.bin")
    return HttpResponse(default_storage.save(upload.name, upload))


urlpatterns = [path("", save)]


def upload_request(name, mebibytes):
    file = ContentFile(random.randbytes(mebibytes * MIB), name)
    return RequestFactory().post("/", {"file": file})


def post(interface, mebibytes):
    """Upload a file, check that the server has read all of it, and return the status code."""
    request = upload_request(f"{interface}.bin", mebibytes)
    body = io.BytesIO(request.read())
    if interface == "wsgi":
        status = _post_wsgi(request.environ, body)
    else:
        status = asyncio.run(_post_asgi(request.headers, body))
    assert not body.read()
    return status


def _post_wsgi(environ, body):
    statuses = []
    application = wsgi.ProxiedApplication(WSGIHandler(), RequestGate(1, 60))
    server, visitor = socket.socketpair()
    environ |= {"wsgi.input": body, "wsgi.file_wrapper": FileWrapper, "gunicorn.socket": server}
    with server, visitor:
        response = application(environ, lambda status, *_: statuses.append(int(status[:3])))
        if hasattr(response, "close"):
            response.close()
    return statuses[0]


async def _post_asgi(headers, body):
    incoming = asyncio.Queue()
    outgoing = asyncio.Queue()
    while data := body.read(MIB // 16):
        incoming.put_nowait({"type": "http.request", "body": data, "more_body": True})
    incoming.put_nowait({"type": "http.request"})
    encoded = [(name.lower().encode(), value.encode()) for name, value in headers.items()]
    scope = {"type": "http", "method": "POST", "path": "/", "headers": encoded}
    await asgi_server.ProxiedApplication(ASGIHandler())(scope, incoming.get, outgoing.put)
    assert incoming.empty()
    return outgoing.get_nowait()["status"]


def write(name, mebibytes):
    with default_storage.open(name, "wb") as file:
        file.write(random.randbytes(mebibytes * MIB))


def sizes():
    return {name: default_storage.size(name) / MIB for name in default_storage.listdir("")[1]}


def raftctl(arguments):
    call_command("raftctl", *arguments.split(), "--timeout=60", stdout=io.StringIO())
