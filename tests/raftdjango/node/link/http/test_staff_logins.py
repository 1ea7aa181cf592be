"""A child process checks staff logins with the code that is in service."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.remote.building import MANAGE_SCRIPT
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.node.link.http import login_process, staff_logins
from raftdjango.node.link.http.login_process import Login, LoginCommand, Outcome, find_command
from raftdjango.node.link.http.staff_logins import (
    FAILED_S,
    PENDING_MAX,
    LoginsBusy,
    StaffLogins,
)
from tests import ROOT
from tests.support.waiting import TIMEOUT_S, wait_until

CHILD = """
cd "$1"; login=$(cat); echo "$* $(env)" > seen; echo >> starts
case "$login" in
    *'"right"'*) [ -e changed ] || exit 91;;
    *'"slow'*) exec sleep 999;;
    *'"crash"'*) exit 0;;
esac
exit 93
"""
PROJECT = {
    "manage.py": "from django.core import management; management.execute_from_command_line()",
    "settings.py": """
SECRET_KEY = "key"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "raftdjango"]
AUTHENTICATION_BACKENDS = ["logins.Backend"]
""",
    "logins.py": """
from django.contrib.auth.models import User

class Backend:
    def authenticate(self, request, username, password):
        if password == "pässword" and request.META["REMOTE_ADDR"] == "::1":
            return User(is_staff=username != "guest", is_active=username != "former")
""",
}


def login(password, username="boss", address="::1"):
    return Login(username, password, {"REMOTE_ADDR": address, "REQUEST_METHOD": "GET"})


class Checker:
    """A `StaffLogins` with a virtual clock, whose child is a quick shell script."""

    def __init__(self, directory):
        self.now = 0
        self.command = LoginCommand(["sh", "-c", CHILD, "-", str(directory)], dict(os.environ))
        self.logins = StaffLogins(self.command, lambda: self.now)
        self.check = self.logins.check
        self._starts = directory / "starts"
        self._starts.touch()

    @property
    def starts(self):
        return self._starts.read_text().count("\n")


@pytest.fixture
def checker(tmp_path):
    checker = Checker(tmp_path)
    yield checker
    checker.logins.stop()


def test_a_changed_password_is_rejected_at_once(checker, tmp_path):
    assert checker.check(login("right")) is Outcome.STAFF
    (tmp_path / "changed").touch()
    assert checker.check(login("right")) is Outcome.REJECTED


@pytest.mark.parametrize(("password", "outcome"), [("wrong", Outcome.REJECTED), ("crash", None)])
def test_failure_is_remembered_briefly(checker, password, outcome):
    for checker.now, starts in [(0, 1), (FAILED_S - 1, 1), (FAILED_S, 2)]:
        assert checker.check(login(password)) is outcome
        assert checker.starts == starts


def test_result_applies_only_to_the_same_login_and_reveals_no_password(checker, tmp_path):
    assert checker.check(login("a-wrong-password")) is Outcome.REJECTED
    assert "a-wrong-password" not in repr(vars(checker.logins))
    assert checker.check(login("right")) is Outcome.STAFF
    assert "a-wrong-password" not in (tmp_path / "seen").read_text()
    checker.check(login("a-wrong-password", username="other"))
    checker.check(login("a-wrong-password", address="127.0.0.1"))
    assert checker.starts == 4


def test_one_child_runs_at_a_time_and_few_logins_wait(checker):
    checker.check(login("wrong"))
    with ThreadPoolExecutor(PENDING_MAX + 1) as pool:
        futures = [pool.submit(checker.check, login(f"slow {n}")) for n in range(PENDING_MAX + 1)]
        try:
            excess = next(as_completed(futures, TIMEOUT_S))
            assert isinstance(excess.exception(), LoginsBusy)
            wait_until(lambda: checker.starts > 1, "the child")
            assert checker.check(login("wrong")) is Outcome.REJECTED
        finally:
            checker.logins.stop()
    assert [future.result() for future in futures if future is not excess] == [None] * PENDING_MAX
    assert checker.starts == 2


def test_child_that_hangs_is_killed(checker, monkeypatch, caplog):
    monkeypatch.setattr(staff_logins, "TIMEOUT_S", 0.05)
    assert checker.check(login("slow")) is None
    assert "timed out" in caplog.text


def test_node_without_a_project_rejects_all_logins():
    assert StaffLogins().check(login("right")) is Outcome.REJECTED


@pytest.mark.parametrize(
    ("argv", "module", "entry_point"),
    [
        (["manage.py", "raftnode", "--join"], None, ["/site/manage.py"]),
        (["__main__.py", "raftnode"], "raftdjango.__main__", ["-m", "raftdjango"]),
        (["serve.py"], None, ["-m", "raftdjango"]),
    ],
)
def test_raftnode_without_a_deploy_uses_its_entry_point(monkeypatch, argv, module, entry_point):
    main = SimpleNamespace(__file__="/site/manage.py", __spec__=module and ModuleSpec(module, None))
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr(sys, "argv", argv)
    command = find_command("live")
    assert command.arguments[1:] == [*entry_point, "raftnode", "--check-login", "--settings=live"]


@pytest.mark.extended
def test_deployed_raftnode_uses_the_release_in_service(tmp_path, monkeypatch):
    class Paths(SitePaths):
        releases = property(lambda self: tmp_path / self.name / "releases")
        manage_script = property(lambda self: tmp_path / f"{self.name}-manage")

    site = Paths("shop")
    current = site.releases / "new"
    current.mkdir(parents=True)
    for name, text in PROJECT.items():
        (current / name).write_text(text)
    (tmp_path / "env").write_text(f"DJANGO_SETTINGS_MODULE=settings\nPYTHONPATH={ROOT}\n")
    script = MANAGE_SCRIPT.format(
        user='"$(id -un)"',
        env_file=tmp_path / "env",
        release_assignment="RAFTDJANGO_RELEASE=new",
        directory=current,
        python=sys.executable,
    )
    site.manage_script.write_text(script)
    site.manage_script.chmod(0o755)
    with monkeypatch.context() as patch:
        patch.setattr(login_process, "SitePaths", Paths)
        patch.setattr(sys, "executable", str(Path(site.releases, "old/.venv/bin/python")))
        logins = StaffLogins(find_command(None))
    assert logins.check(login("pässword")) is Outcome.STAFF
    assert logins.check(login("pässword", "guest")) is Outcome.NOT_STAFF
    assert logins.check(login("pässword", "former")) is Outcome.REJECTED
