"""Replays the steps of overlapping programs on stock SQLite in their original order."""

from __future__ import annotations

import math
import sqlite3
from collections import Counter
from contextlib import closing

ALIASES = ["default", "other"]
KEYS = [1, 2, 3]
LOCKS = {"lock": {}, "skip_locked": {"skip_locked": True}, "nowait": {"nowait": True}}
READ = "SELECT value FROM cell WHERE id = ?"
WRITE = "UPDATE cell SET value = ? WHERE id = ?"
ENDING_S = 1
"""The maximum delay between the end of a transaction and the release of its locks on the leader."""
STALL_S = 2.5
"""Half an election timeout. The judge assumes an outage only if a program took this long."""


class Judge:
    def __init__(self, file, mode, programs, before, after):
        """`before` and `after` contain each database's rows before and after the round."""
        self._file = file
        self._mode = mode
        self._programs = programs
        self._before = before
        self._after = after
        self.counts = Counter()

    def find_wrong(self):
        """Yield each behaviour of the cluster that stock SQLite would not show."""
        for alias in ALIASES:
            yield from self._run_one_by_one(alias)
        for program in self._programs:
            reason = self._failure_reason(program) if program["error"] else "committed"
            self.counts[reason] += 1
            if not reason:
                yield f"Stock SQLite lets this program through: {program}"
            for step in program["steps"]:
                is_skipped = step["action"] == "skip_locked" and step.get("value", "") is None
                if is_skipped and not self._was_locked(program, step, step["ended"]):
                    yield f"This program has skipped a row that nobody had locked: {program}"

    def _commits(self, alias):
        """Return the steps of the programs that have committed in a database, in log order."""
        parts = [steps_of(program, alias) for program in self._programs]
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

    def _failure_reason(self, program):
        """Return the reason that justifies a program's failure, or "" if there is none."""
        (failed,) = [step for step in program["steps"] if step.get("failed")]
        alias = failed["alias"]
        error = program["error"]
        if "nowait=True" in error or "would cause a deadlock" in error:
            return "would not wait" if self._was_locked(program, failed, failed["ended"]) else ""
        if self._was_outage(error):
            return "outage"
        if not error.startswith("TransactionConflict"):
            return ""
        # A read may return data that is older than the read's timestamp. Order the read before any
        # commit whose writes it did not see.
        read_at = min(self._overwritten_at(program, alias), default=math.inf)
        if read_at > failed["ended"]:
            return ""  # None of the values that the program read had changed.
        own = steps_of(program, alias)
        is_for_update = failed["action"] in LOCKS
        as_write = {"action": "write", "key": KEYS[0], "value": ""} if is_for_update else {}
        announced = [step | as_write if step is failed else step for step in own]
        reasons = {
            "fails on SQLite too": self._fails_on_stock(own, read_at),
            # A read for update must not continue with stale rows, so it fails like a write.
            "would fail at the write": as_write and self._fails_on_stock(announced, read_at),
            "waited for a locked row": self._waited_for_a_row(program, own),
            "deadlock": alias == ALIASES[-1] and self._was_in_deadlock(program),
        }
        return next((reason for reason, applies in reasons.items() if applies), "")

    def _was_outage(self, error):
        return "or the raftnode was unavailable" in error and any(
            program["steps"][-1]["ended"] - program["steps"][0]["began"] > STALL_S
            for program in self._programs
        )

    def _fails_on_stock(self, steps, read_at):
        """Return whether these steps fail on stock SQLite.

        Other programs write at their commit times, but would wait while this program has the lock.
        """
        self._reset(alias := steps[0]["alias"])
        others = sorted(self._commits(alias), key=lambda steps: steps[-1]["began"])
        with closing(self._connect()) as own, closing(self._connect()) as other:
            for step in steps:
                is_read = step["action"] != "write" and self._mode != "IMMEDIATE"
                at = min(step["ended"], read_at) if is_read else step["ended"]
                while others and others[0][-1]["began"] < at:
                    writes = [
                        other_step
                        for other_step in others.pop(0)
                        if other_step["action"] == "write"
                    ]
                    for write in writes:
                        self._is_rejected(other, write)
                if self._is_rejected(own, step):
                    return True
        return False

    def _is_rejected(self, stock, step):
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
        """Yield the start time of each commit that overwrote a value that the program had read."""
        values = dict(self._before[alias])
        own = steps_of(program, alias)
        read = {(step["key"], step.get("value")) for step in own if step["action"] != "write"}
        fresh_at = self._fresh_at(program, alias)
        for steps in self._commits(alias):
            for step in steps:
                if step["action"] == "write":
                    if (step["key"], values[step["key"]]) in read and steps[-1]["ended"] > fresh_at:
                        yield steps[-1]["began"]
                    values[step["key"]] = step["value"]

    def _fresh_at(self, program, alias):
        """Return the time up to which a program must see all commits because it held the lock."""
        begin, first, *_ = steps_of(program, alias)
        before = {step["action"] for step in program["steps"][: program["steps"].index(first)]}
        locks_to_read = self._mode is None and first["action"] == "read" and "write" not in before
        has_lock = self._mode == "IMMEDIATE" or first["action"] in {"write", "lock"}
        return begin["began"] if has_lock or locks_to_read else -math.inf

    def _waited_for_a_row(self, program, own):
        """Return whether the program waited for a row that another program had locked.

        SQLite ignores `select_for_update()`, so on SQLite the other program would fail instead.
        This program's commit also waits if another program locks a row that this program has
        already written.
        """
        return any(
            self._was_locked(
                program, step, (own[-1] if step["action"] == "write" else step)["ended"]
            )
            for step in own
            if step["action"] in {"write", "lock"}
        )

    def _was_locked(self, program, wish, until):
        """Return whether another program had locked the row that the step `wish` needs.

        While any row is locked, writers also lock the rows that they change.
        """
        spans = [
            (step, [{"began": step["began"], "ended": steps[-1]["ended"]}], owner)
            for owner in self._programs
            for steps in [steps_of(owner, wish["alias"])]
            for step in steps
        ]
        locks = [span for step, span, _ in spans if step["action"] in LOCKS]
        return any(
            overlap(span, [wish | {"ended": until}], ENDING_S)
            and any(overlap(span, lock, ENDING_S) for lock in locks)
            for step, span, other in spans
            if other is not program and step["key"] == wish["key"] and step["action"] != "read"
        )

    def _was_in_deadlock(self, program):
        """Return whether two programs deadlocked by writing to the databases in opposite order.

        On SQLite, one of the programs would also fail, after a timeout.
        """
        return any(
            overlap([mine], [theirs])
            for mine in self._waits(program, *reversed(ALIASES))
            for other in self._programs
            if other is not program
            for theirs in self._waits(other, *ALIASES)
        )

    def _waits(self, program, held, wanted):
        """Yield the steps that need the lock of `wanted` while the program has locked `held`."""
        locked = set()
        for step in program["steps"]:
            if step["action"] == "write" or self._mode == "IMMEDIATE":
                locked.add(step["alias"])
            needs_lock = wanted in locked or step["action"] == "lock"
            if step["alias"] == wanted and needs_lock and held in locked:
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


class YieldJudge(Judge):
    """Judges programs that call `yield_lock()`, which has no equivalent on stock SQLite.

    They must still be serializable and keep their keys, and may fail only because of stale reads
    or locked rows.
    """

    def __init__(self, *arguments, receipts):
        """For each database, `receipts` maps each written value to the key of its receipt."""
        super().__init__(*arguments)
        self._receipts = receipts

    def find_wrong(self):
        for alias in ALIASES:
            yield from self._run_one_by_one(alias)
            yield from self._check_receipts(alias)
        for program in self._programs:
            if not program["error"]:
                self.counts.update(
                    f"committed after yielding {len(step['yielded'])} locks"
                    for step in program["steps"]
                    if step.get("yielded")
                )
            elif not self._may_fail(program):
                yield f"This program has failed although its reads were current: {program}"

    def _check_receipts(self, alias):
        for program in self._programs:
            steps = steps_of(program, alias)
            for step in steps:
                expected = step.get("receipt") if steps[-1].get("index") else None
                if "receipt" in step and self._receipts[alias].get(step["value"]) != expected:
                    yield f"The stored receipt of {step} should have the key {expected}."

    def _may_fail(self, program):
        error = program["error"]
        if "nowait=True" in error or "yield_lock() could not lock" in error:
            return True
        if self._was_outage(error):
            return True
        aliases = {step["alias"] for step in program["steps"]}
        is_stale = any(list(self._overwritten_at(program, alias)) for alias in aliases)
        return is_stale and error.startswith("TransactionConflict: Another transaction changed")


def steps_of(program, alias):
    return [step for step in program["steps"] if step["alias"] == alias]


def overlap(one, other, slack_s=0):
    began = max(one[0]["began"], other[0]["began"])
    ended = min(one[-1]["ended"], other[-1]["ended"])
    return began <= ended + slack_s
