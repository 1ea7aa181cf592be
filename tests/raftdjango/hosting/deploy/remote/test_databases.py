"""A deploy inspects the databases without starting Django."""

import sqlite3
import subprocess
import sys
from contextlib import closing

from raftdjango.backends.node_client.retirement import CREATE_RETIRED_TABLE
from raftdjango.formats.system_tables.site_tables import RETIRED_TABLE
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import databases, probes, releases

SITE = Config(name="shop", nodes={"n1": "https://n1.invalid:7001"}).site("n1")


def test_retired_release_is_found(tmp_path, monkeypatch):
    path = tmp_path / "my?.sqlite3"
    layout = {"groups": {"default": "main"}, "databases": {"default": str(path)}}
    monkeypatch.setattr(releases, "find_build", lambda site, release_id: {"layout": layout})
    monkeypatch.setattr(
        databases, "try_run", lambda command, user: subprocess.run([sys.executable, *command[1:]])
    )
    assert databases.may_be_retired(SITE, "new")
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        assert not databases.may_be_retired(SITE, "new")
        connection.execute(CREATE_RETIRED_TABLE)
        connection.execute(f"INSERT INTO {RETIRED_TABLE} VALUES ('skipped:n3:old', '')")
    assert databases.may_be_retired(SITE, "old")
    assert not databases.may_be_retired(SITE, "new")


def test_status_command_runs_only_if_the_token_is_rejected(monkeypatch):
    paths = []

    def get(url, path, headers):
        paths.append(path)
        return probes.Response(
            200 if headers["Authorization"] == "Bearer right" else 401, b'{"ready": true}'
        )

    def statuses(token):
        return databases.get_release_statuses(
            SITE, {"id": "", "environment": {"MONITORING_TOKEN": token}}
        )

    build = {"layout": {"groups": {"default": "main"}}}
    monkeypatch.setattr(releases, "find_build", lambda site, release_id: build)
    monkeypatch.setattr(releases, "get_release_statuses", lambda site, release: "command")
    monkeypatch.setattr(probes, "_get", get)
    monkeypatch.setattr(probes, "_rejected_tokens", set())
    assert statuses("right") == {"default": {"ready": True}}
    assert statuses("wrong") == statuses("wrong") == statuses("") == "command"
    assert paths == ["/raft/v1/main/status"] * 2
