"""Injects faults into an application process.

A fault can occur at any line of raftdjango's code, or while an SQL statement is running.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from types import FrameType
from typing import Any

from django.db import OperationalError, connection

import raftdjango

PRODUCT = str(Path(raftdjango.__file__).parent)
WEIGHTS = {"yield": 50, "unlock": 40, "stall": 1, "die": 1}
STALL_S = 0.25
"""A pause that exceeds a lock holder's idle limit, so that the watchdog revokes the lock."""


class Faults:
    """Injects up to three faults into a program, so that some occur during its replay."""

    def __init__(self, random: Random, happened: list[str], *, may_die: bool) -> None:
        self._random = random
        self._happened = happened
        self._may_die = may_die
        self._replication = connection.replication
        kinds = [kind for kind in WEIGHTS if may_die or kind != "die"]
        self._left = random.choices(
            kinds, [WEIGHTS[kind] for kind in kinds], k=random.randint(0, 3)
        )
        self._mean_lines = random.choice([150, 600, 2500])
        self._lines = random.expovariate(1 / self._mean_lines)
        self._threads: list[threading.Thread] = []
        self._errors: list[Exception] = []
        self._is_on = False

    @contextmanager
    def happening(self) -> Iterator[None]:
        self._is_on = True
        sys.settrace(self._trace if self._left else None)
        try:
            yield
        finally:
            sys.settrace(None)
            for thread in self._threads:
                thread.join()
        if self._errors:
            raise self._errors[0]

    def before_proposal(self) -> None:
        """Inject extra faults here, because few lines run between a proposal and its outcome."""
        if self._is_on and self._random.random() < 0.2:
            self._take("unlock", "before the proposal", 0)
            time.sleep(0.1)  # Another transaction can commit meanwhile.
        if self._may_die and self._random.random() < 0.03:
            timer = threading.Timer(self._random.uniform(0, 0.003), self._strike, ["die", ""])
            self._threads.append(timer)
            timer.start()

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        if not self._left or not frame.f_code.co_filename.startswith(PRODUCT):
            return None
        self._lines -= 1
        if self._lines < 0:
            self._lines = self._random.expovariate(1 / self._mean_lines)
            self._strike(
                self._left.pop(), f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
            )
        return self._trace

    def _strike(self, kind: str, place: str) -> None:
        if kind == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        elif kind == "stall":
            self._happened.append(f"stall at {place}")
            time.sleep(STALL_S)
        else:
            delay_s = self._random.choice([0, 0, self._random.uniform(0, 0.005)])
            where = f"{'after' if delay_s else 'at'} {place}"
            thread = threading.Thread(target=self._take, args=(kind, where, delay_s))
            self._threads.append(thread)
            thread.start()
            # The other thread may have to wait for a mutex that this thread holds.
            thread.join(0 if delay_s else 0.01)
            if not delay_s and self._random.random() < 0.5:
                time.sleep(0.02)  # Another transaction can commit meanwhile.

    def _take(self, kind: str, where: str, delay_s: float) -> None:
        time.sleep(delay_s)
        try:
            transaction = self._replication.transaction
            token = transaction.lock.token
            self._happened.append(f"{kind if token else 'idle ' + kind} {where}")
            if kind == "yield":
                transaction.yield_lock()
            elif token:
                with suppress(OperationalError):  # The raftnode may be down.
                    self._replication.client.unlock(token)
        except Exception as error:
            self._errors.append(error)
