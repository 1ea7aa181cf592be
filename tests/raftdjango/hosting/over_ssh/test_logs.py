import io
import json
from types import SimpleNamespace

import pytest

from raftdjango.cli.commands import logs
from raftdjango.hosting.deploy.remote import inspection
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import error_of, run

pytestmark = pytest.mark.needs("ssh")


@pytest.fixture(autouse=True)
def journals(hosts, monkeypatch):
    monkeypatch.setattr(inspection, "PAGE_SIZE", 2)
    hosts[0].log(1, "web", "one")
    hosts[1].log(2, "web", "key=top-secret")
    hosts[0].log(4, "celery", list(b"\x1b[0m"))
    hosts[0].log(5, "web", "five")
    hosts[1].log(6, "staging-web", "another site")


def shown(output):
    return [line.split(" ", 2)[2] for line in output.splitlines()]


ALL = ["n1 web: one", "n2 web: key=[hidden]", r"n1 celery: \x1b[0m", "n1 web: five"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--lines=3"], ALL[1:]),
        (["--since=2023-11-14T22:13:23Z", "--service=web"], ALL[3:]),
    ],
)
def test_entries_are_selected_and_merged(options, expected):
    assert shown(run("logs", *options).stdout) == expected


def requests(*seconds):
    lines = []
    for second in seconds:
        request = {"remote_ip": "192.0.2.1", "method": "GET", "host": "", "uri": f"/{second}"}
        fields = {"ts": 1_700_000_000 + second, "status": 200, "size": 5, "duration": 0.01}
        lines.append(json.dumps({"request": request, **fields}) + "\n")
    return "".join(lines)


@pytest.mark.parametrize("option", ["--lines=5", "--since=2023-11-14T22:13:22Z"])
def test_the_access_log_includes_rotated_files(hosts, option):
    hosts[0].write("var/lib/shop-proxy/access-1.log", requests(1, 2) + "corrupt\n")
    hosts[0].write("var/lib/shop-proxy/access-2.log", requests(3, 5))
    current = hosts[0].write("var/lib/shop-proxy/access.log", requests(6, 7).rstrip())
    current.with_name("access-3.log").symlink_to(hosts[0].write("private", requests(8)))
    hosts[1].write("var/lib/shop-proxy/access.log", requests(4))
    lines = shown(run("logs", "--service=access", option).stdout)
    assert [line.split()[4] for line in lines] == ["/2", "/3", "/4", "/5", "/6"]
    assert lines[2] == "n2 access: 192.0.2.1 GET /4 200 5 B 10 ms"


def test_an_unknown_service_is_rejected():
    assert "Choose from: backup, celery" in error_of("logs", "--service=worker", "--node=n1")


def test_following_continues_until_the_last_machine_is_lost(hosts, monkeypatch):
    output = io.StringIO()

    def steps():
        hosts[0].go_down()
        hosts[1].log(7, "web", "new")
        while "n2 web: new" not in output.getvalue():
            yield
        hosts[1].go_down()

    script = steps()
    monkeypatch.setattr(logs, "time", SimpleNamespace(sleep=lambda seconds: next(script, None)))
    result = raftdjango("logs", "--follow", stdout=output)
    assert result.status == 1
    assert "No machine is available" in result.stderr
    assert shown(result.stdout) == [*ALL, "n2 web: new"]
