"""A cluster's only member reads without proof, unless its file may have lost commits."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftdjango.backends.node_client import sole_member
from raftdjango.backends.node_client.sole_member import RESULT_LIFETIME_S, is_sole_member
from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.replica_marker import mark_as_replica
from tests.support.backend.consistency_support import Clock

NODES = {"n1": "http://127.0.0.1:7001"}


class Machine:
    def __init__(self, database, clock):
        self.database = database
        self.clock = clock

    def add_member(self, name):
        self.database.execute("INSERT INTO raftdjango_member VALUES (?)", [name])

    def is_alone(self, snapshot_age_s=0.0):
        self.clock.sleep(RESULT_LIFETIME_S)
        return is_sole_member("default", self._query, self.clock.monotonic() - snapshot_age_s)

    def _query(self, sql):
        return self.database.execute(sql).fetchall()


@pytest.fixture
def machine(settings, tmp_path, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path, "NODES": NODES, "NODE_ID": "n1"}
    clock = Clock()
    monkeypatch.setattr(sole_member, "time", clock)
    monkeypatch.setattr(sole_member, "_alone_at", {})
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE raftdjango_member (node_id)")
        machine = Machine(database, clock)
        assert not machine.is_alone(), "the cluster has not formed"
        machine.add_member("n1")
        assert machine.is_alone()
        yield machine


def test_a_new_member_ends_the_exemption_before_the_settings_list_it(machine):
    machine.add_member("n2")
    assert not machine.is_alone()


def test_an_old_snapshot_proves_nothing(machine):
    assert not machine.is_alone(snapshot_age_s=1)


def test_the_file_of_another_cluster_of_one_is_not_exempt(machine, settings):
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "NODES": {"n2": NODES["n1"]}, "NODE_ID": "n2"}
    assert not machine.is_alone()


def test_a_replica_of_a_single_member_is_not_that_member(machine, tmp_path):
    mark_as_replica(tmp_path)
    assert not machine.is_alone()


def test_a_member_waits_for_its_raftnode_after_a_power_failure(machine):
    group_dir = get_settings().group_dir("default")
    group_dir.mkdir()
    (group_dir / layout.BOOT_MARKER).write_text("an earlier boot")
    assert not machine.is_alone()
