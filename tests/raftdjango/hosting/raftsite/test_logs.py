from types import SimpleNamespace

import pytest
from django.core.management import CommandError

from raftdjango.hosting.deploy.remote import inspection
from raftdjango.hosting.raftsite import logs
from tests.raftdjango.hosting.raftsite.machines import run

pytestmark = pytest.mark.needs("ssh")


@pytest.fixture(autouse=True)
def journals(hosts, monkeypatch):
    monkeypatch.setattr(inspection, "PAGE_SIZE", 2)
    hosts[0].log(1, "web", "one")
    hosts[1].log(2, "web", "key=top-secret")
    hosts[0].log(4, "celery", list(b"\x1b[0m"))
    hosts[0].log(5, "web", "five")
    hosts[1].log(6, "staging-web", "another site")


def shown(capfd):
    return [line.split(" ", 2)[2] for line in capfd.readouterr().out.splitlines()]


ALL = ["n1 web: one", "n2 web: key=[hidden]", r"n1 celery: \x1b[0m", "n1 web: five"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--lines=3"], ALL[1:]),
        (["--since=2023-11-14T22:13:23Z", "--service=web"], ALL[3:]),
    ],
)
def test_entries_are_selected_and_merged(capfd, options, expected):
    run("logs", *options)
    assert shown(capfd) == expected


def test_an_unknown_service_is_rejected():
    with pytest.raises(CommandError, match="Choose from: backup, celery"):
        run("logs", "--service=worker", "--node=n1")


def test_following_continues_until_the_last_machine_is_lost(hosts, capfd, monkeypatch):
    lines = []

    def steps():
        hosts[0].go_down()
        hosts[1].log(7, "web", "new")
        while "n2 web: new" not in lines:
            yield lines.extend(shown(capfd))
        hosts[1].go_down()

    script = steps()
    monkeypatch.setattr(logs, "time", SimpleNamespace(sleep=lambda seconds: next(script, None)))
    with pytest.raises(CommandError, match="No machine is available"):
        run("logs", "--follow")
    assert lines + shown(capfd) == [*ALL, "n2 web: new"]
