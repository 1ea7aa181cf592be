"""Has stock SQLite go through the steps of overlapping programs, in the order that they had."""

from __future__ import annotations

import math
import sqlite3
from collections import Counter
from contextlib import closing

ALIASES, KEYS = ["default", "other"], [1, 2, 3]
LOCKS = {"lock": {}, "skip_locked": {"skip_locked": True}, "nowait": {"nowait": True}}
READ, WRITE = "SELECT value FROM cell WHERE id = ?", "UPDATE cell SET value = ? WHERE id = ?"
ENDING_S = 1
"""A worker does not wait until the leader has heard that its locks have ended."""


class Judge:
    def __init__(self, file, mode, programs, before, after):
        """`before` and `after` have the rows of each database."""
        self._file, self._mode, self._programs = file, mode, programs
        self._before, self._after = before, after
        self.counts = Counter()

    def find_wrong(self):
        """Yield what the cluster has done and stock SQLite would not."""
        for alias in ALIASES:
            yield from self._run_one_by_one(alias)
        for program in self._programs:
            reason = self._why_failed(program) if program["error"] else "committed"
            self.counts[reason] += 1
            if not reason:
                yield f"Stock SQLite lets this program through: {program}"
            for step in program["steps"]:
                is_skipped = step["action"] == "skip_locked" and step.get("value", "") is None
                if is_skipped and not self._met_row_lock(program, step["alias"]):
                    yield f"This program has skipped a row that nobody had locked: {program}"

    def _commits(self, alias):
        """Return the steps of the programs that have committed in a database, in log order."""
        parts = [steps_of(each, alias) for each in self._programs]
        committed = [steps for steps in parts if steps and steps[-1].get("index")]
        return sorted(committed, key=lambda steps: steps[-1]["index"])

    def _run_one_by_one(self, alias):
        self._reset(alias)
        with closing(self._connect()) as stock:
            for steps in self._commits(alias):
                for step in steps:
                    if self._execute(stock, step) not in (step.get("value"), None):
                        yield f"At its place in the log, {step} reads another value: {steps}"
            if [*map(list, stock.execute("SELECT * FROM cell"))] != self._after[alias]:
                yield f"The database {alias} ends with other rows: {self._after[alias]}"

    def _why_failed(self, program):
        """Return what allows a program's failure, or "" if nothing does."""
        (alias,) = [step["alias"] for step in program["steps"] if step.get("failed")]
        is_conflict = program["error"].startswith("TransactionConflict")
        if is_conflict and self._fails_on_stock(program, alias):
            return "fails on SQLite too"
        # SQLite ignores select_for_update(), and would fail the program that has asked for the row.
        if (is_conflict or "nowait=True" in program["error"]) and self._met_row_lock(
            program, alias
        ):
            return "met a locked row"
        if is_conflict and self._was_in_deadlock(program, alias):
            return "deadlock"
        return "outage" if "or the raftnode was away" in program["error"] else ""

    def _fails_on_stock(self, program, alias):
        """The others write at their commits. If the program has the lock then, they would wait."""
        self._reset(alias)
        others = sorted(self._commits(alias), key=lambda steps: steps[-1]["began"])
        # A read may be older than its time says: it came before the commits that it does not show.
        read_at = min(self._overwritten_at(program, alias), default=math.inf)
        with closing(self._connect()) as own, closing(self._connect()) as other:
            for done in steps_of(program, alias):
                # A query for update must not give old rows, so it fails where a write would.
                is_write = done.get("failed") and done["action"] in LOCKS
                step = done | {"action": "write", "value": ""} if is_write else done
                is_read = step["action"] != "write" and self._mode != "IMMEDIATE"
                at = min(step["ended"], read_at) if is_read else step["ended"]
                while others and others[0][-1]["began"] < at:
                    writes = [each for each in others.pop(0) if each["action"] == "write"]
                    for write in writes:
                        self._is_refused(other, write)
                if self._is_refused(own, step):
                    return True
        return False

    def _is_refused(self, stock, step):
        try:
            self._execute(stock, step)
        except sqlite3.OperationalError as error:
            if "database is locked" not in str(error):
                raise
            return True
        return False

    def _execute(self, stock, step):
        """Execute a step. Return the value that it reads, unless it has skipped the row."""
        action = step["action"]
        if action == "write":
            stock.execute(WRITE, (step["value"], step["key"]))
        elif step["key"] is None:
            stock.execute(f"BEGIN {self._mode or ''}" if action == "begin" else action)
        else:
            ((value,),) = stock.execute(READ, (step["key"],))
            return None if step.get("value") is None else value
        return None

    def _overwritten_at(self, program, alias):
        """Yield when the commits began that have replaced a value which the program had read."""
        values, own = dict(self._before[alias]), steps_of(program, alias)
        read = {(step["key"], step.get("value")) for step in own if step["action"] != "write"}
        for steps in self._commits(alias):
            for step in steps:
                if step["action"] == "write":
                    if (step["key"], values[step["key"]]) in read:
                        yield steps[-1]["began"]
                    values[step["key"]] = step["value"]

    def _met_row_lock(self, program, alias):
        """While any row is locked, a writer locks the rows that it changes too."""
        own = steps_of(program, alias)
        keys = {step["key"] for step in own if step["action"] != "read"} - {None}
        parts = [steps_of(each, alias) for each in self._programs if each is not program]
        beside = [steps for steps in parts if steps and overlap(own, steps, ENDING_S)]
        locks = [steps for steps in parts if any(step["action"] in LOCKS for step in steps)]
        return any(
            step["key"] in keys
            and step["action"] != "read"
            and any(overlap(steps, each, ENDING_S) for each in locks)
            for steps in beside
            for step in steps
        )

    def _was_in_deadlock(self, program, alias):
        """Each waited for the database that the other had written. SQLite fails one after a while."""
        (second,) = set(ALIASES) - {alias}
        return any(
            overlap([mine], [theirs])
            for mine in self._waits(program, alias, second)
            for other in self._programs
            if other is not program
            for theirs in self._waits(other, second, alias)
        )

    def _waits(self, program, held, wanted):
        """Yield a program's steps in one database, from when it had the lock of another."""
        is_held = False
        for step in program["steps"]:
            if step["alias"] == held:
                is_held |= step["action"] == "write" or self._mode == "IMMEDIATE"
            elif is_held and step["alias"] == wanted:
                yield step

    def _reset(self, alias):
        with closing(self._connect()) as stock:
            stock.execute("PRAGMA journal_mode = WAL")
            stock.execute("CREATE TABLE IF NOT EXISTS cell (id INTEGER PRIMARY KEY, value)")
            stock.executemany("REPLACE INTO cell VALUES (?, ?)", self._before[alias])

    def _connect(self):
        stock = sqlite3.connect(self._file, timeout=0, isolation_level=None)
        stock.execute("PRAGMA synchronous = OFF")
        return stock


def steps_of(program, alias):
    return [step for step in program["steps"] if step["alias"] == alias]


def overlap(one, other, slack_s=0):
    began, ended = (
        max(one[0]["began"], other[0]["began"]),
        min(one[-1]["ended"], other[-1]["ended"]),
    )
    return began <= ended + slack_s
