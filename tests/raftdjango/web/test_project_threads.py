"""Each worker has the threads that the project starts on import, as under plain gunicorn."""

import os
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from django.test import override_settings

from raftdjango.web.command import server_command
from tests.support.harness.web import WebServer

pytestmark = pytest.mark.cluster

PROJECT = """
import os, threading
from pathlib import Path
from django.http import HttpResponse
from django.urls import path
from tests.raftdjango.web.project import asgi, urlpatterns, wsgi

def refresh_forever():
    Path(f"ran-{os.getpid()}").touch()
    started.set()
    threading.Event().wait()

loaded_by = os.getpid()
started = threading.Event()
os.environ["LOADS"] = os.environ.get("LOADS", "") + "x"
threading.Thread(target=refresh_forever, name=NAME, daemon=True).start()
started.wait()
if Path("fail").exists():
    raise ImportError("A package is missing.")

def describe(request):
    count = [thread.name for thread in threading.enumerate()].count(NAME)
    return HttpResponse(f"{os.getpid()} {loaded_by} {count} {os.environ['LOADS']}")

urlpatterns.append(path("describe", describe))
"""


@pytest.fixture
def server():
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "tests.raftdjango.web.settings"}
    with (
        tempfile.TemporaryDirectory(prefix="web") as directory,
        closing(WebServer(Path(directory, "web.sock"), environment)) as server,
    ):
        yield server


def start(server, interface, thread_name):
    (server.directory / "mysite.py").write_text(f"NAME = {thread_name!r}{PROJECT}")
    with override_settings(**{f"{interface.upper()}_APPLICATION": f"mysite.{interface}"}):
        server.start(server_command(port=None, workers=1, timeout_s=900))


@pytest.mark.parametrize("interface", ["wsgi", "asgi"])
def test_thread_runs_in_the_worker_and_never_in_the_main_process(server, interface):
    start(server, interface, "rates")
    worker, _, count, loads = server.fetch("/describe").decode().split()
    assert count == "1"
    assert loads == "x"
    assert [file.name for file in server.directory.glob("ran-*")] == [f"ran-{worker}"]
    assert server.stop() == 0


def test_our_own_thread_does_not_prevent_preloading(server):
    start(server, "wsgi", "raftdjango-readers")
    _, loaded_by, _, _ = server.fetch("/describe").decode().split()
    assert int(loaded_by) == server.process.pid


@pytest.mark.parametrize("interface", ["wsgi", "asgi"])
def test_server_exits_if_a_worker_cannot_load_the_project(server, interface):
    (server.directory / "fail").touch()
    start(server, interface, "rates")
    assert server.wait() != 0
    assert "ImportError: A package is missing." in server.log.read_text()
