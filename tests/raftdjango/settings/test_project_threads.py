"""Our own processes don't run the threads that the project's apps start while they load."""

import json
import os
import subprocess
import sys

import pytest

from tests import ROOT
from tests.support.small_apps import write_app
from tests.support.waiting import TIMEOUT_S

RECORDS = """
import logging.handlers, queue, threading

threads = {}
results = []

def start(name, target=threading.Event().wait):
    threads[name] = threading.Thread(target=target, name=name, daemon=True)
    threads[name].start()
    return threads[name]

def create_handler():
    start("LOGGING")
    return logging.NullHandler()
"""
SETTINGS = """
import records
from raftdjango.settings import configure

SECRET_KEY = "secret"
INSTALLED_APPS = ["jobs", "patient", "pooled", "signaled"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
LOGGING = {"version": 1, "handlers": {"queue": {"()": "records.create_handler"}}}
configure(globals())
records.start("settings")
"""
APPS = {
    "jobs": {
        "__init__.py": "import records; records.start('package')",
        "models.py": "import records; records.start('models')",
        "urls.py": "import records; records.start('later import')",
        "ready": """
            import atexit, logging.handlers, queue, records
            atexit.register(records.start("ready").join, 0)
            records.start("raftdjango-readers")
            listener = logging.handlers.QueueListener(queue.Queue())
            listener.start()
            records.threads["log queue"] = listener._thread
            # loguru's handler starts the thread that empties its pipe.
            exec("records.start('loguru')", {"__name__": "loguru._handler", "records": records})
        """,
    },
    "patient": {
        "ready": """
            import records
            records.start("joined", lambda: records.results.append("joined")).join()
            records.start("joined briefly").join(0.01)
        """
    },
    "pooled": {
        "ready": """
            import asyncio, records, time
            from asgiref.sync import async_to_sync
            from concurrent.futures import ThreadPoolExecutor
            from raftdjango.settings import project_threads
            project_threads.WAIT_TIMEOUT_S = 0.01
            download = ThreadPoolExecutor().submit(lambda: time.sleep(0.1) or "future")
            records.results.append(download.result())
            records.results.append(asyncio.run(asyncio.to_thread(str, "asyncio")))
            records.results.append(async_to_sync(asyncio.sleep)(0.1, "asgiref"))
        """
    },
    "signaled": {
        "ready": """
            import records, threading
            from concurrent.futures import ThreadPoolExecutor
            from raftdjango.settings import project_threads
            project_threads.WAIT_TIMEOUT_S = 0.01
            started = threading.Event()
            records.start("signals", started.set)
            try:
                started.wait()
            finally:
                executor = ThreadPoolExecutor()
                executor.submit(int)
                executor.submit(int)
                records.threads["unawaited work"] = min(executor._threads, key=lambda t: t.name)
        """
    },
}
SCRIPT = """
import django, json, records
django.setup()
import jobs.urls
records.start("upload")
started = [name for name, thread in records.threads.items() if thread.ident]
print(json.dumps([started, list(records.threads), records.results]))
"""
NEEDED = {"settings", "LOGGING", "log queue", "loguru", "raftdjango-readers", "joined", "upload"}


def load(directory, command, apps=APPS):
    """Load the project as the command would. Return the started threads, and all threads."""
    for name, files in APPS.items():
        write_app(directory, name, files if name in apps else {"__init__.py": ""})
    (directory / "records.py").write_text(RECORDS)
    (directory / "settings.py").write_text(SETTINGS)
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, command],
        cwd=directory,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    started, threads, results = json.loads(done.stdout)
    assert results == ["joined", "future", "asyncio", "asgiref"]
    return set(started), set(threads), done.stderr


@pytest.mark.parametrize("command", ["raftnode", "raftctl"])
def test_only_the_threads_that_our_process_needs_are_started(tmp_path, command):
    started, _, errors = load(tmp_path, command)
    assert started == NEEDED
    assert errors.count("failed") == 1
    assert "AppConfig.ready() of signaled failed" in errors
    assert "such as 'signals'" in errors


def test_the_process_that_supervises_a_job_starts_no_scheduler(tmp_path):
    started, _, _ = load(tmp_path, "raftonce", APPS.keys() - {"signaled"})
    assert started == NEEDED


def test_an_app_that_waits_for_its_thread_does_not_prevent_a_job(tmp_path):
    started, _, _ = load(tmp_path, "raftonce")
    assert "signals" in started


def test_the_projects_own_commands_start_every_thread(tmp_path):
    started, threads, _ = load(tmp_path, "runserver")
    assert started == threads
