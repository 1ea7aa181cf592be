"""raftdjango's own commands and change events, beside the nearest equivalent of each.

Unlike the other cases, these run different code on the two systems. Every command runs in a new
process, and the baseline's commands are management commands too, so both load the project.
"""

from __future__ import annotations

import json
import sqlite3
import time
from contextlib import closing
from datetime import UTC, datetime

from django.apps import apps
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.db import connection
from django.db.models import F

from benchmarks.sweep.case import POSTGRESQL, SQLITE, Baseline, case, timed
from benchmarks.sweep.project.clients import administrator
from benchmarks.sweep.project.data import add, add_readings, reading_totals
from benchmarks.sweep.project.models import Price, Reading
from benchmarks.sweep.project.processes import manage

RAFTCTL = "`raftdjango`"
IS_REPLICATED = apps.is_installed("raftdjango")
DATABASE = str(connection.settings_dict["NAME"])
BACKUP = str(settings.SWEEP_DIRECTORY / "backup.sqlite3")
ROWS = 20_000
NOTIFY = """
CREATE OR REPLACE FUNCTION notify_price() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN PERFORM pg_notify('price', NEW.id::text); RETURN NULL; END $$;
CREATE OR REPLACE TRIGGER notify_price AFTER UPDATE ON sweep_price
FOR EACH ROW EXECUTE FUNCTION notify_price();
LISTEN price;
"""


def on_sqlite(title: str) -> Baseline:
    return SQLITE._replace(title=title)


def shell(code: str) -> str:
    return manage("shell", "--verbosity=0", "--command", f"import sqlite3; {code}")


def copy_database(source: str, target: str) -> None:
    shell(f"sqlite3.connect({source!r}).backup(sqlite3.connect({target!r}))")


def back_up() -> None:
    if IS_REPLICATED:
        manage("raftctl", "backup", BACKUP, "--timeout=60")
    else:
        copy_database(DATABASE, BACKUP)


@case(RAFTCTL, "`status`, with {size} rows", size=1000, baseline=on_sqlite("`check --database`"))
def status(size: int) -> object:
    add_readings(size)
    with timed():
        if IS_REPLICATED:
            return bool(manage("raftctl", "status", "--timeout=60"))
        return bool(manage("check", "--database=default"))


@case(RAFTCTL, "`backup` of {size} rows", size=ROWS, baseline=on_sqlite("SQLite's backup"))
def backup(size: int) -> object:
    add_readings(size)
    with timed():
        back_up()
    with closing(sqlite3.connect(BACKUP)) as saved:
        return saved.execute("SELECT count(*), sum(value) FROM sweep_reading").fetchone()


@case(RAFTCTL, "`restore` of {size} rows", size=ROWS, baseline=on_sqlite("SQLite's backup"))
def restore(size: int) -> object:
    add_readings(size)
    back_up()
    Reading.objects.update(value=0)
    with timed():
        if IS_REPLICATED:
            manage("raftctl", "restore", BACKUP, "--yes", "--timeout=60")
        else:
            copy_database(BACKUP, DATABASE)
    return reading_totals()


@case(RAFTCTL, "`verify` of {size} rows", size=ROWS, baseline=on_sqlite("`integrity_check`"))
def verify(size: int) -> object:
    add_readings(size)
    with timed():
        if IS_REPLICATED:
            return bool(manage("raftctl", "verify", "--timeout=60"))
        check = f"sqlite3.connect({DATABASE!r}).execute('PRAGMA integrity_check').fetchone()"
        return shell(f"print(*{check})") == "ok\n"


@case(RAFTCTL, "`history` of {size} changes", size=5, baseline=on_sqlite("The admin's log"))
def history(size: int) -> object:
    add_readings(1)
    client = administrator()
    LogEntry.objects.all().delete()
    time.sleep(1 - datetime.now(UTC).microsecond / 1e6)  # The history's times are whole seconds.
    since = datetime.now(UTC).isoformat(timespec="seconds")
    for n in range(size):
        client.post("/admin/sweep/reading/1/change/", {"author": 1, "value": n, "note": "Changed"})
    with timed():
        if IS_REPLICATED:
            options = (f"--since={since}", "--origin=POST", f"--limit={size + 1}", "--json")
            return len(json.loads(manage("raftctl", "history", *options))["changes"])
        return len(json.loads(manage("dumpdata", "admin.LogEntry")))


@case(
    "change events",
    "`update()` of {size} rows, until `watch()` has all changes",
    size=1000,
    baseline=POSTGRESQL._replace(title="PostgreSQL's `NOTIFY`"),
)
def change_events(size: int) -> object:
    add(Price, size, cents="n")
    if IS_REPLICATED:
        from raftdjango.events import watch

        keys = (change.pk for change in watch(Price))
    else:
        connection.connection.execute(NOTIFY)
        notices = connection.connection.notifies(stop_after=size)
        keys = (int(notice.payload) for notice in notices)
    with closing(keys), timed():
        Price.objects.update(cents=F("cents") + 1)
        return sorted(next(keys) for _ in range(size))
