"""Root installs the units that raftdjango generates, but none that would grant privileges."""

import os
from types import SimpleNamespace

import pytest

from raftdjango.hosting.deploy.remote import building
from raftdjango.hosting.deploy.remote.system import StepFailed
from tests.raftdjango.hosting.systemd.units import out, site_named, write

__all__ = ["out", "write"]

UNSAFE_EDITS = {
    "web.service": [
        ("User=mysite", "User=root"),
        ("User=mysite", "User=mysite\nUser="),
        ("User=mysite", "User=mysite\n User = 0"),
        ("User=mysite", "#User=mysite"),
        ("User=mysite", "[Unit]\nUser=mysite\n[Service]"),
        ("User=mysite", "[Other]\nUser=mysite\n[Service]"),
        ("User=mysite", "Type=exec\\\nUser=mysite"),
        ("Restart=always", "Restart=always\rUser=root"),
        ("Restart=always", "# A comment\0User=root"),
        ("Restart=always", "Group=root"),
        ("Restart=always", "PermissionsStartOnly=yes"),
        ("Restart=always", "StandardOutput=file:/etc/other"),
        ("Restart=always", "AmbientCapabilities=CAP_SETUID"),
        ("Restart=always", "StateDirectory=other"),
        ("Restart=always", "EnvironmentFile=/etc/other.env"),
        ("Restart=always", "ExecStop=+/bin/true"),
        ("Restart=always", "ExecStop=-!/bin/true"),
        ("Restart=always", 'ExecStop="+/bin/true"'),
        ("Restart=always", 'ExecStop="\\x2b/bin/true"'),
        ("Restart=always", "ExecStop=/bin/true ; +/bin/true"),
        ("Wants=", "Wants=other.service "),
        ("[Install]", "[Install]\nAlias=other.service"),
    ],
    "proxy.service": [
        ("Environment=", "Environment=LD_PRELOAD=/tmp/other "),
        ("echo 1", "true; echo 1"),
    ],
    "web.socket": [("/run/mysite-web.sock", "/run/other.sock"), ("SocketMode", "ExecStartPre")],
    "backup.timer": [("AccuracySec=1", "Unit=other.service")],
}


@pytest.fixture
def read_units(write, out, settings, monkeypatch):
    """A function that reads and validates the units of a site with every kind of unit."""
    deploy = {
        "BALANCER": [],
        "JOBS": {"report": {"schedule": "0 2 * * *", "command": "manage.py check 'a ; +é\"\\'"}},
        "PROCESSES": {"chat": "manage.py shell 100% $5"},
    }
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": deploy, "BACKUPS": "/mnt/my nas"}
    settings.ADMINS = ["ops@example.com"]
    write()
    account = SimpleNamespace(pw_uid=os.getuid())
    monkeypatch.setattr(building, "pwd", SimpleNamespace(getpwnam=lambda name: account))
    return lambda: building.read_units(site_named("mysite"), "abc", out)


def test_only_application_services_are_told_the_release(read_units):
    line = "\nEnvironment=RAFTDJANGO_RELEASE=abc\n"
    told = {unit for unit, text in read_units().items() if line in text}
    services = ("alerts", "backup", "job-report", "process-chat", "web")
    assert told >= {f"mysite-{service}.service" for service in services}
    assert told.isdisjoint({"mysite-raftnode.service", "mysite-proxy.service"})


def test_the_web_server_is_installed_after_the_units_that_it_needs(read_units):
    position = list(read_units()).index
    assert position("mysite-web.service") > position("mysite-web.socket")
    assert position("mysite-web.service") > position("mysite-proxy.service")


@pytest.mark.parametrize("unit", UNSAFE_EDITS)
def test_an_edit_that_could_grant_privileges_is_rejected(read_units, out, unit):
    path = out / f"mysite-{unit}"
    original = path.read_text()
    for old, new in UNSAFE_EDITS[unit]:
        path.write_text(original.replace(old, new))
        with pytest.raises(StepFailed, match=path.name):
            read_units()
    path.write_text(original)
    assert path.name in read_units()


@pytest.mark.parametrize("name", ["other", "mysite-cutover", "mysite-process-unmarked"])
def test_a_unit_with_a_foreign_name_is_rejected(read_units, out, name):
    (out / f"{name}.service").write_text("[Service]\nUser=mysite\n")
    with pytest.raises(StepFailed, match="does not belong to the site"):
        read_units()


def test_a_timer_cannot_start_a_service_of_the_operator(read_units, out):
    (out / "mysite-job-report.service").unlink()
    with pytest.raises(StepFailed, match=r"report\.timer would not run as"):
        read_units()


def test_the_files_of_another_user_are_not_read(read_units):
    building.pwd.getpwnam("mysite").pw_uid += 1
    with pytest.raises(StepFailed, match="not a regular file of the site's user"):
        read_units()


def test_a_named_pipe_is_not_read(read_units, out):
    os.mkfifo(out / "mysite-job-pipe.service")
    with pytest.raises(StepFailed, match="not a regular file"):
        read_units()


def test_the_raftnode_is_killed_last_if_memory_runs_out(read_units):
    scores = {
        unit: int(line.partition("=")[2])
        for unit, text in read_units().items()
        for line in text.splitlines()
        if line.startswith("OOMScoreAdjust=")
    }
    assert scores.pop("mysite-raftnode.service") < min([0, *scores.values()])
