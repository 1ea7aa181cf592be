"""A project's own tests, run with Django's runner and with pytest."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest

from raftdjango.testing import directories
from tests import ROOT
from tests.support.harness.forked_python import run_python_text
from tests.support.nested_pytest import NESTED_PYTEST

pytestmark = pytest.mark.extended

PROJECT = {
    "manage.py": """
        import os, sys
        from django.core.management import execute_from_command_line
        os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        if __name__ == "__main__":
            execute_from_command_line(sys.argv)
    """,
    "settings.py": """
        SECRET_KEY = "a secret"
        ALLOWED_HOSTS = ["*"]
        USE_TZ = True
        STATIC_URL = "static/"
        DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
        INSTALLED_APPS = ["rest_framework", "raftdjango", "shop"]
        MIDDLEWARE = ["raftdjango.middleware.RetryMiddleware"]
        ROOT_URLCONF = "shop.views"
        ENGINE = "raftdjango.backends.sqlite3"
        DATABASES = {
            "default": {"ENGINE": ENGINE, "NAME": "site.sqlite3", "ATOMIC_REQUESTS": True},
            "ledger": {"ENGINE": ENGINE, "NAME": "ledger.sqlite3", "ATOMIC_REQUESTS": True},
        }
    """,
    "conftest.py": """
        pytest_plugins = ["raftdjango.testing.plugin"]
    """,
    "pytest.ini": """
        [pytest]
        DJANGO_SETTINGS_MODULE = settings
        python_files = tests.py
        filterwarnings = error
    """,
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/models.py": """
        from django.db import models

        class Order(models.Model):
            name = models.CharField(max_length=40, unique=True)
    """,
    "shop/views.py": """
        from django.http import HttpResponse
        from django.urls import path
        from shop.models import Order

        def order(request, name):
            for alias in ("default", "ledger"):
                Order.objects.using(alias).get_or_create(name=name)
            return HttpResponse(name)

        urlpatterns = [path("order/<str:name>", order)]
    """,
    "shop/tests.py": """
        import threading
        from urllib.request import urlopen

        import pytest
        from django.db import connection, transaction
        from django.test import LiveServerTestCase, TestCase, TransactionTestCase

        from raftdjango.exceptions import TransactionConflict
        from raftdjango.testing.faults import conflict, inject
        from shop.models import Order

        BOTH = {"default", "ledger"}

        def names(alias):
            return sorted(Order.objects.using(alias).values_list("name", flat=True))

        class InOneTransaction(TestCase):
            databases = BOTH

            @classmethod
            def setUpTestData(cls):
                Order.objects.create(name="first")

            def test_rows_go_with_the_test(self):
                Order.objects.create(name="second")
                Order.objects.using("ledger").create(name="second")
                self.assertEqual(names("default"), ["first", "second"])

            def test_requests(self):
                self.assertEqual(self.client.get("/order/second").status_code, 200)
                self.assertEqual(names("ledger"), ["second"])

        class Committing(TransactionTestCase):
            databases = BOTH

            def test_a_conflict(self):
                from raftdjango.transaction import yield_lock

                Order.objects.create(name="contended")

                def other():
                    Order.objects.update(name="taken")
                    connection.close()

                thread = threading.Thread(target=other)
                with self.assertRaises(TransactionConflict), transaction.atomic():
                    order = Order.objects.get()
                    yield_lock()
                    thread.start()
                    thread.join()
                    order.save()
                self.assertEqual(names("default"), ["taken"])

            def test_request_is_retried_after_a_conflict(self):
                with inject(conflict):
                    self.assertEqual(self.client.get("/order/beaten").status_code, 200)
                self.assertEqual(names("ledger"), ["beaten"])

        class CommittingToo(Committing):
            reset_sequences = True

            def test_keys(self):
                self.assertEqual(Order.objects.create(name="first").pk, 1)

        class Live(LiveServerTestCase):
            databases = BOTH

            def test_requests_at_once(self):
                def visit(name):
                    urlopen(f"{self.live_server_url}/order/{name}").close()

                threads = [threading.Thread(target=visit, args=(name,)) for name in "abcd"]
                for thread in threads:
                    thread.start()
                for thread in threads:
                    thread.join()
                self.assertEqual(names("default"), [*"abcd"])
                self.assertEqual(names("ledger"), [*"abcd"])

        @pytest.mark.django_db(databases=BOTH)
        def test_with_fixtures(live_server, inject_fault):
            inject_fault(conflict)
            urlopen(f"{live_server.url}/order/lost").close()
            assert names("ledger") == ["lost"]
    """,
}
IN_CLASSES = 8
ALL = 9
LIKE_WINDOWS = """
    # The standard library goes by sys.platform, so it is imported before names disappear.
    import asyncio, concurrent.futures.process, ctypes, http.server, multiprocessing.pool, os
    import pathlib, runpy, select, shutil, signal, socket, subprocess, sys, tempfile, time, uuid

    for name in "fcntl grp pty pwd readline resource syslog termios tty uvloop".split():
        sys.modules[name] = None
    for module, names in {
        os: "O_CLOEXEC O_DIRECTORY chown fchmod fchown fdatasync fork getegid geteuid getgid "
        "getuid killpg nice pread pwrite register_at_fork setsid statvfs sysconf uname",
        select: "epoll poll POLLIN",
        signal: "SIGALRM SIGHUP SIGKILL SIGSTOP SIGUSR1 SIGUSR2 alarm setitimer",
        socket: "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
        time: "clock_gettime clock_gettime_ns tzset",
    }.items():
        for name in names.split():
            vars(module).pop(name, None)

    def fail_as_on_windows(event, arguments):
        assert event != "os.kill", "this would send Ctrl-C"
        if event in ("os.remove", "os.rename") and os.path.isdir("/proc/self/fd"):
            files = {os.path.realpath(entry.path) for entry in os.scandir("/proc/self/fd")}
            assert os.path.realpath(arguments[0]) not in files, f"{arguments[0]} is open"

    sys.addaudithook(fail_as_on_windows)
    import settings

    contrib = "admin auth contenttypes messages sessions".split()
    settings.INSTALLED_APPS += [f"django.contrib.{name}" for name in contrib]
    settings.SILENCED_SYSTEM_CHECKS = [f"admin.E{number}" for number in range(400, 420)]
    runpy.run_path("manage.py", run_name="__main__")
"""


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Path]:
    for name, text in PROJECT.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(dedent(text).strip() + "\n")
    manage(tmp_path, "makemigrations", "shop")
    yield tmp_path
    kept = hashlib.blake2b(bytes(tmp_path), digest_size=6).hexdigest()
    for root in (directories.SHARED_MEMORY_DIR, tmp_path):
        shutil.rmtree(root / f"{directories.PREFIX}-kept-{kept}", ignore_errors=True)


def manage(project: Path, *arguments: str) -> str:
    """Run a command in a fork, which suffices unless the command uses `multiprocessing`."""
    done = run_python_text(["manage.py", *arguments, "--settings=settings"], cwd=project)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def run(project: Path, *arguments: str, code: int = 0) -> str:
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("PYTEST", "DJANGO"))}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=project,
        env=environment | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == code, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout + done.stderr


def run_tests(project: Path, *options: str) -> None:
    said = run(project, "-W", "error", "manage.py", "test", *options)
    assert f"Ran {IN_CLASSES} tests" in said


def test_a_projects_tests_pass_under_djangos_runner(project: Path) -> None:
    run_tests(project)
    run_tests(project, "--parallel", "2", "--keepdb")
    # Each process's preserved test database must get the new migration.
    with (project / "shop/models.py").open("a") as models:
        models.write("    paid = models.BooleanField(default=False)\n")
    manage(project, "makemigrations", "shop")
    run_tests(project, "--parallel", "2", "--keepdb")


SPAWNING = """
    import multiprocessing

    import django
    from django.conf import settings
    from django.test import TransactionTestCase

    def order(name):
        django.setup()
        from shop.models import Order

        settings.DATABASES["default"]["NAME"] = "test.sqlite3"  # as Channels does for its server
        Order.objects.create(name=f"{name} after {Order.objects.count()}")

    class Children(TransactionTestCase):
        def test_each_way_to_start_one(self):
            from shop.models import Order

            for method in ("spawn", "forkserver"):
                child = multiprocessing.get_context(method).Process(target=order, args=[method])
                child.start()
                child.join()
                self.assertEqual(child.exitcode, 0)
            names = Order.objects.order_by("pk").values_list("name", flat=True)
            self.assertEqual(list(names), ["spawn after 0", "forkserver after 1"])
"""


def test_spawned_processes_write_to_a_named_test_database(project: Path) -> None:
    (project / "spawning.py").write_text(dedent(SPAWNING))
    with (project / "settings.py").open("a") as settings:
        settings.write('DATABASES["default"]["TEST"] = {"NAME": "test.sqlite3"}\n')
    before = set(project.iterdir())
    assert "Ran 1 test" in run(project, "-B", "-W", "error", "manage.py", "test", "spawning")
    assert set(project.iterdir()) == before


def test_a_replica_runs_the_tests_too(project: Path) -> None:
    with (project / "settings.py").open("a") as settings:
        settings.write('RAFTDJANGO = {"NODE_ID": "r1", "NODES": {"n1": "http://127.0.0.1:7001"}}\n')
    assert "Ran 2 tests" in manage(project, "test", "shop.tests.InOneTransaction")


def test_a_projects_tests_pass_under_pytest(project: Path) -> None:
    for workers in ("-n2", "-n1"):  # The second run reuses the database of the first worker.
        said = run(project, *NESTED_PYTEST, "-p", "no:cacheprovider", workers, "--reuse-db")
        assert f"{ALL} passed" in said


@pytest.mark.slow
def test_checks_and_tests_run_without_unix_only_apis(project: Path) -> None:
    (project / "windows.py").write_text(dedent(LIKE_WINDOWS))
    run(project, "windows.py", "check", "--database", "default")
    assert "No changes detected" in run(project, "windows.py", "makemigrations")
    assert f"Ran {IN_CLASSES} tests" in run(project, "windows.py", "test")
    for command, code in ((["raftnode"], 1), (["migrate"], 1), (["raftctl", "status"], 2)):
        said = run(project, "windows.py", *command, code=code)
        assert "requires Linux or macOS" in said
        assert "Traceback" not in said


def test_a_runner_can_import_the_packages_before_it_starts_pytest(tmp_path: Path) -> None:
    (tmp_path / "test_plugin.py").write_text("def test(inject_fault): pass")
    code = "import pytest, raftcore, raftdjango; raise SystemExit(pytest.main(['-Werror']))"
    assert "1 passed" in run(tmp_path, "-c", code)
