"""What the machine prints for `raftdjango history` and `raftdjango backups`."""

import json
import re

import pytest
from django.core.management import CommandError

from raftdjango import conf
from raftdjango.messages.advice import SITE_OPTION_VARIABLE
from raftdjango.ops.history import selection
from tests.raftdjango.applier.replica import sql
from tests.raftdjango.ops.commands import history, raftctl

pytestmark = pytest.mark.extended


@pytest.fixture(autouse=True)
def staging(monkeypatch):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, "--site staging")
    monkeypatch.setattr(conf, "is_cache_only", lambda group: group != "default")


def commands(*options):
    output = raftctl("history", "--since", "2025-06-02", *options)
    return re.findall(r"To undo: raftdjango restore --site staging (.*)", output)


def test_the_latest_deletion_is_listed_despite_larger_changes(shop, monkeypatch):
    monkeypatch.setattr(selection, "CANDIDATES_MAX", 1)
    shop.order(50, clock="10:00")
    for table in ("django_session", "auth_group"):
        shop.write(sql(f"CREATE TABLE {table} (id integer PRIMARY KEY)"))
        shop.write(sql(f"INSERT INTO {table} SELECT id FROM shop_order"))
    large = shop.write(sql("DELETE FROM shop_order WHERE id > 9"), clock="10:01")
    small = shop.write(sql("DELETE FROM auth_group WHERE id = 1"), clock="10:02")
    for minute in range(3, 8):
        shop.write(sql("UPDATE shop_order SET total = total + 1"), clock=f"10:0{minute}")
    purge = shop.write(sql("DELETE FROM django_session"), clock="11:00")
    shop.flush()

    expected = [
        f"{large - 1} --deleted-by {large} --missing-rows shop_order",
        f"{small - 1} --deleted-by {small} --missing-rows auth.Group",
    ]
    assert commands("--limit=2") == expected
    assert commands("--table=group") == expected[1:]
    assert commands("--table=Session") == [
        f"{purge - 1} --deleted-by {purge} --missing-rows sessions.Session"
    ]
    assert history("--limit=1")["changes"][0]["undo"].endswith(expected[1])
    with pytest.raises(CommandError, match="no table or model Grup"):
        commands("--table=Grup")


def test_runs_of_periodic_tasks_do_not_displace_a_change_to_the_schedule(shop):
    table = "django_celery_beat_periodictask"
    shop.write(sql(f"CREATE TABLE {table} (id integer PRIMARY KEY, enabled, total_run_count)"))
    shop.write(sql("CREATE TABLE raft_outbox (id integer PRIMARY KEY, task)"))
    shop.write(sql(f"INSERT INTO {table} VALUES (1, 1, 0), (2, 1, 0)"))
    mistake = shop.write(sql(f"UPDATE {table} SET enabled = 0 WHERE id = 1"), clock="10:00")
    run = shop.write(
        sql(f"UPDATE {table} SET total_run_count = 1 WHERE id = 2"),
        sql("INSERT INTO raft_outbox VALUES (1, 'shop.tasks.report')"),
        clock="10:01",
    )
    shop.flush()

    assert history("--limit=1")["changes"][0]["index"] == mistake
    assert history("--limit=1", f"--table={table}")["changes"][0]["index"] == run


def test_the_time_of_the_schedules_last_change_is_not_listed(shop):
    table = "django_celery_beat_periodictasks"
    shop.write(sql(f"CREATE TABLE {table} (ident integer PRIMARY KEY, last_update)"))
    shop.write(sql(f"INSERT INTO {table} VALUES (1, 'earlier')"))
    index = shop.write(sql(f"UPDATE {table} SET last_update = 'now'"))
    shop.flush()

    assert index not in {change["index"] for change in history()["changes"]}
    assert history(f"--table={table}")["changes"][-1]["index"] == index


def test_a_command_covers_related_deletions_but_not_other_work_of_the_process(shop):
    shop.write(sql("CREATE TABLE cart (id integer PRIMARY KEY)"))
    shop.write(sql("INSERT INTO cart VALUES (1), (2)"))
    routine = shop.write(sql("DELETE FROM cart WHERE id = 1"), clock="10:00")
    shop.order(clock="10:00:00.1")
    shop.write(sql("INSERT INTO shop_line SELECT 1, id FROM shop_order"), clock="10:00:00.2")
    mistake = shop.write(sql("DELETE FROM shop_line"), clock="10:00:00.3")
    shop.write(sql("DELETE FROM cart"), clock="10:00:00.4")
    shop.write(sql("DELETE FROM shop_order"), clock="10:00:00.5")
    shop.flush()

    assert commands() == [
        f"{mistake - 1} --deleted-by {mistake}-{mistake + 2} --missing-rows shop_order",
        f"{routine - 1} --deleted-by {routine}-{mistake + 1} --missing-rows cart",
    ]


def test_backups_are_listed_with_the_archive(shop, settings, tmp_path):
    shop.order(clock="10:00")
    shop.flush()
    assert "makes no daily backups" in raftctl("backups")
    directory = tmp_path / "backups"
    raftctl("backup", directory, "--all", "--as-of", "latest")
    assert f"raftctl restore {directory} --all" in raftctl("backups", directory)

    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "BACKUPS": directory}
    report = json.loads(raftctl("backups", "--json"))
    assert report["archive"][0]["until"] == "2025-06-02T10:00:00+00:00"
    command = f"raftdjango restore --site staging --node n1 --run {report['runs'][0]['name']}"
    assert command in raftctl("backups")
