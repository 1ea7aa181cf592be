"""Scripts that run random programs in an application process and record the time of each step."""

from __future__ import annotations

import time
from contextlib import ExitStack, contextmanager, nullcontext
from random import Random
from unittest import mock

from django.conf import settings
from django.db import Error, connections, transaction
from django.test import override_settings

from raftdjango.backends.sqlite3 import modes
from raftdjango.consistency import last_write, linearizable
from raftdjango.transaction import yield_lock
from tests.system.oracle.liveness import run_in_threads
from tests.system.oracle.overlaps.judge import ALIASES, KEYS, LOCKS
from tests.system.oracle.overlaps.models import Cell, Receipt

PAUSES_S = 0, 0, 0, 0.02, 0.3
"""The longest pause exceeds the time that a reader may be idle."""
CROWDED_PAUSES_S = 0, 0, 0, 0.005
CROWDED_KEYS = range(1, 101)
"""With many threads, long pauses or few rows would cause legitimate lock timeouts."""


def create():
    for alias in ALIASES:
        with connections[alias].schema_editor() as editor:
            editor.create_model(Cell)
            editor.create_model(Receipt)
        Cell.objects.using(alias).bulk_create(Cell(pk=key) for key in CROWDED_KEYS)


def cells():
    with linearizable(timeout_s=60):
        return {
            alias: list(Cell.objects.using(alias).values_list("pk", "value")) for alias in ALIASES
        }


def receipts():
    with linearizable(timeout_s=60):
        return {
            alias: dict(Receipt.objects.using(alias).values_list("value", "pk"))
            for alias in ALIASES
        }


def work(name, mode, with_row_locks, with_yields, extra_settings, threads, until, yields_early):
    """Run programs until the monotonic clock reaches `until`.

    Return the programs' steps, and the signs of deadlock or starvation. `yields_early` plants a
    bug, with which a transaction that has written yields as soon as a reader does.
    """
    for alias in ALIASES:
        connections[alias].close()
        connections[alias].settings_dict["OPTIONS"]["transaction_mode"] = mode
    cells()
    programs = []

    def run_program(seed):
        programs.append(Program(seed, with_yields, is_crowded=threads > 1).run(with_row_locks))

    with (
        override_settings(RAFTDJANGO=settings.RAFTDJANGO | extra_settings),
        mock.patch.object(modes, "_DEFAULT_MODES", set()) if yields_early else nullcontext(),
    ):
        findings = run_in_threads(run_program, name, threads, until)
    return programs, findings


class Program:
    def __init__(self, name, with_yields, *, is_crowded):
        self.is_crowded = is_crowded
        self.keys = CROWDED_KEYS if is_crowded else KEYS
        self.pauses_s = CROWDED_PAUSES_S if is_crowded else PAUSES_S
        self.with_yields = with_yields
        self.name = name
        self.random = Random(name)
        self.steps = []

    def run(self, with_row_locks):
        error = ""
        try:
            if self.is_crowded and self.random.random() < 0.25:
                self.write_in_autocommit(self.random.choice(ALIASES))
            else:
                self.run_blocks(with_row_locks)
        except Error as failure:
            error = f"{type(failure).__name__}: {failure}"
        return {"name": self.name, "steps": self.steps, "error": error}

    def write_in_autocommit(self, alias):
        """Write outside `atomic()`, and record the steps of the equivalent transaction."""
        with self.step(alias, "begin"):
            key = self.random.choice(self.keys)
        with self.step(alias, "write", key) as step:
            step["value"] = self.name
            Cell.objects.using(alias).filter(pk=key).update(value=self.name)
        self.steps.append(step | {"action": "commit", "key": None, "index": last_write(alias)})

    def run_blocks(self, with_row_locks):
        """Run a transaction in one database or in both.

        The program locks rows in only one database, so that the judge cannot attribute a failure
        in the other database to row locks.
        """
        random = self.random
        aliases = random.sample(ALIASES, random.choice((1, 2)))
        locks = [random.choice([*LOCKS])] * 2 * (random.random() < 0.3)
        with ExitStack() as blocks:
            for number in range(random.randint(2, 5)):
                alias = random.choice(aliases)
                if not connections[alias].in_atomic_block:
                    blocks.enter_context(self.block(alias))
                actions = ["read", "write"] * 2 + locks * (alias == with_row_locks)
                self.act(alias, random.choice(actions), random.choice(self.keys), number)
                time.sleep(random.choice(self.pauses_s))

    @contextmanager
    def block(self, alias):
        before = last_write(alias)
        with ExitStack() as atomic:
            with self.step(alias, "begin"):
                atomic.enter_context(transaction.atomic(alias))
            try:
                yield
            except Error:
                with self.step(alias, "rollback"):
                    raise
            with self.step(alias, "commit") as step:
                atomic.close()
                step["index"] = last_write(alias) * (last_write(alias) != before)

    def act(self, alias, action, key, number):
        rows = Cell.objects.using(alias).filter(pk=key)
        with self.step(alias, action, key) as step:
            if action == "write":
                step["value"] = f"{self.name}/{number}"
                rows.update(value=step["value"])
                if self.with_yields:
                    step["receipt"] = Receipt.objects.using(alias).create(value=step["value"]).pk
            else:
                found = rows.select_for_update(**LOCKS[action]) if action in LOCKS else rows
                step["value"] = next((cell.value for cell in found), None)
            if self.with_yields and self.random.random() < 0.5:
                step["yielded"] = self.yield_locks(self.random.choice([None, None, alias]))

    def yield_locks(self, using):
        """Call `yield_lock()`, and return the databases whose locks it has released."""
        held = [alias for alias in ALIASES if connections[alias].replication.has_write_lock]
        yield_lock(using)
        return [alias for alias in held if not connections[alias].replication.has_write_lock]

    @contextmanager
    def step(self, alias, action, key=None):
        step = {"alias": alias, "action": action, "key": key, "began": time.monotonic()}
        self.steps.append(step)
        try:
            yield step
        except Error:
            step["failed"] = action != "rollback"
            raise
        finally:
            step["ended"] = time.monotonic()
