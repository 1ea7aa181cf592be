"""Make a simulated cluster lose acknowledged writes, and recover their rows."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from tests.support.node.members import transfer
from tests.support.node.nodes import run_sql
from tests.support.waiting import wait_until

LOST = [(key, "lost") for key in range(1001, 1011)]


def lose_writes(cluster, *, in_a_new_term=False):
    """Pause n1 and roll back n2's disk, so that only n1 has ten acknowledged writes."""
    transfer(cluster, "n2" if in_a_new_term else "n1")
    cluster.settle()
    cluster.kill("n3")
    image = cluster["n2"].take_image()
    if in_a_new_term:
        transfer(cluster, "n1")
    for row in LOST:
        run_sql(cluster.client("n1"), f"INSERT INTO note VALUES {row}")
    cluster["n1"].process.paused = True
    cluster.kill("n2")
    cluster["n2"].put_image(image)
    cluster.start("n2", "n3").leader("n2", "n3")


def first_problem(cluster, name):
    problems = cluster.status(name).get("health", {}).get("problems")
    return f"{problems[0]['text']} {problems[0]['next_step']}" if problems else ""


def await_advice(cluster, words, *names):
    for name in names:
        wait_until(lambda name=name: words in first_problem(cluster, name), f"{name}'s advice")


def take_kept_rows(cluster, directory=None):
    """Return the rows of the lost-writes file, and move it away as the members advise."""
    (kept,) = (directory or cluster["n1"].directory).glob("db.sqlite3.lost-writes-*")
    await_advice(cluster, f"raftctl restore {kept} --missing-rows TABLE", *cluster.names)
    assert kept.stat().st_mode & 0o077 == 0
    with closing(sqlite3.connect(kept.rename(cluster.directory / "saved"))) as connection:
        rows = connection.execute("SELECT id, text FROM note").fetchall()
    await_advice_ends(cluster)
    return rows


def await_advice_ends(cluster):
    wait_until(lambda: not any(first_problem(cluster, name) for name in cluster.names), "health")
