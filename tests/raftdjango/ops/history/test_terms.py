"""`raftctl history` shows files, tasks and shard keys instead of raftdjango's internal tables."""

from __future__ import annotations

import re

from raftdjango.storage.tables import SCHEMA
from tests.raftdjango.applier.replica import sql
from tests.raftdjango.ops.archives import Shop
from tests.raftdjango.ops.commands import counts, history, history_text


def lines(*arguments: str) -> list[str]:
    """Return what the command prints after its first line, without times and machines."""
    text = history_text("--since", "2025-06-02 10:00", *arguments)
    text = re.sub(r"default +\d+ +(2025-06-02 )?[\d:.]{12} +n1", "", text)
    return [" ".join(line.split()) for line in text.splitlines()[1:] if line]


def upload(name: str, bucket: str = "default") -> list:
    return [
        sql(f"INSERT INTO raft_file_piece VALUES ('{name}', 0, x'00')"),
        sql(f"INSERT INTO raft_file VALUES ('{bucket}', '{name}', '{name}', 1, '', 0, 0)"),
    ]


def test_history_names_files_and_does_not_count_purges_as_deletions(shop: Shop) -> None:
    shop.write(*map(sql, SCHEMA), clock="10:00")
    shop.write(*upload("cv.pdf"), *upload("a\x1b", "private"), clock="10:01")
    shop.write(*(operation for n in range(12) for operation in upload(f"{n:02}")), clock="10:02")
    deletion = shop.write(sql("DELETE FROM raft_file WHERE name = 'cv.pdf'"), clock="10:03")
    clearing = shop.write(sql("DELETE FROM raft_file_piece"), clock="11:04")
    shop.flush()

    assert lines()[:-2] == [
        "database index time machine object inserted updated deleted",
        "file cv.pdf 1",
        f"To restore only files: manage.py raftctl restore {deletion - 1} --deleted-by {deletion} --missing-rows raft_file",
        *[f"file {n:02} 1" for n in range(10)],
        *["more files 2", "file a\\x1b (bucket private) 1", "file cv.pdf 1"],
    ]
    found = history()
    assert clearing not in counts(found)
    assert counts(found)[deletion] == {"raft_file": (0, 0, 1, "")}
    assert [(item["name"], item["deleted"]) for item in found["changes"][-1]["named"]] == [
        ("cv.pdf", 1)
    ]


def test_history_does_not_suggest_restoring_sent_tasks_or_locks(shop: Shop) -> None:
    shop.write(
        sql("CREATE TABLE raft_outbox (id integer PRIMARY KEY, task text)"),
        sql("CREATE TABLE raft_lock_place (id integer PRIMARY KEY)"),
        sql("CREATE TABLE raft_shard_key (key text PRIMARY KEY, database text)"),
    )
    shop.write(sql("INSERT INTO raft_shard_key VALUES ('acme', 'shard_1')"), clock="10:00")
    shop.write(
        sql("INSERT INTO raft_outbox VALUES (1, 'shop.mail'), (2, 'shop.mail')"), clock="10:01"
    )
    shop.write(sql("DELETE FROM raft_outbox"), clock="10:02")
    shop.write(sql("INSERT INTO raft_lock_place VALUES (1)"), clock="10:03")
    shop.write(sql("DELETE FROM raft_lock_place"), clock="10:04")
    shop.flush()

    assert lines()[1:] == ["shard key acme in shard_1 1"]
    assert lines("--table", "raft_outbox")[1:3] == ["raftdjango_celery.Message 2"] * 2
