"""Simulate two hours of scheduled tasks in two minutes, while processes and machines are killed.

    python -m tests.system.celery.two_hours --minutes 120 --speed 60 --seed 1

The cluster is the broker. The scheduler, a worker, a whole machine and the leader's raftnode are
killed in turn. This file computes the due times independently of raftdjango, and the task of each
has to run. A task that was sent or run twice must have the same id both times.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself
from tests.system.celery.machines import Machines

EVERY_S = {"each minute": 60, "each five minutes": 300, "each 45 seconds": 45}
"""The interval of each task. The first two tasks are scheduled as crontabs."""
PAUSE_S = 2.0
"""How long a killed process or machine stays down, in real time."""
BETWEEN_S = 6.0
"""The approximate interval between kills."""
OPTIONS = {
    "beat": ("--scheduler", "tests.support.shop.fast.FastScheduler"),
    "worker": ("--include", "tests.support.shop.lingering"),
}


@dataclass
class Count:
    """The outcomes of the scheduled runs."""

    due: int
    sent: int
    run: int
    missed: int
    sent_twice: int
    run_twice: int
    killed: dict[str, int]

    def __str__(self) -> str:
        kills = ", ".join(f"{count} x {what}" for what, count in self.killed.items())
        return (
            f"due {self.due}, sent {self.sent}, run {self.run}, missed {self.missed}, "
            f"sent twice {self.sent_twice}, run twice {self.run_twice}; killed: {kills}"
        )


def accelerated(
    machines: Machines, *, minutes: int, speed: int, seed: int, between_s: float = BETWEEN_S
) -> Count:
    """Simulate `minutes` with kills, and count the runs.

    The caller must have started the workers, but no schedulers.
    """
    rng = random.Random(seed)
    begin = datetime.now(UTC).replace(microsecond=0)
    end = begin + timedelta(minutes=minutes)
    machines.call(machines.names[0], "schedule", EVERY_S, begin.isoformat())
    # Start the clock only after creating the tasks, so that all due times are in the future.
    machines.fast = {"begin": begin.isoformat(), "speed": speed}
    machines.run("beat", options=OPTIONS["beat"])
    killed: Counter[str] = Counter()
    finish = time.monotonic() + (end - begin).total_seconds() / speed
    machines.active()
    while time.monotonic() < finish:
        for what in ("scheduler", "worker", "machine", "leader"):
            time.sleep(between_s * rng.uniform(0.8, 1.2))
            if time.monotonic() >= finish:
                break
            killed[what] += 1
            kill(machines, what, rng)
    expected = {
        (name, (first(name, begin) + number * timedelta(seconds=every)))
        for name, every in EVERY_S.items()
        for number in range((end - first(name, begin)) // timedelta(seconds=every) + 1)
    }

    def ran() -> Counter[tuple[str, datetime]]:
        runs = (
            (run["name"], datetime.fromisoformat(run["due"]))
            for run in machines.notes("run")
            if run["name"] in EVERY_S
        )
        return Counter(run for run in runs if run in expected)

    def published() -> Counter[tuple[str, datetime]]:
        notes = ((n["name"], datetime.fromisoformat(n["due"])) for n in machines.notes("sent"))
        return Counter(note for note in notes if note in expected)

    try:
        wait_until(lambda: len(published()) == len(expected), "the last due times")
        wait_until(lambda: len(ran()) == len(expected), "the last tasks")
    except AssertionError:
        print("missed:", sorted(expected - set(ran()), key=str)[:20])
    ids = {
        (run["name"], run["due"], run["id"])
        for run in machines.notes("run")
        if run["name"] in EVERY_S
    }
    assert len(ids) == len({run[:2] for run in ids}), "one due time has two ids"
    runs = ran()
    sent = published()
    return Count(
        due=len(expected),
        sent=len(sent),
        run=len(runs),
        missed=len(expected) - len(runs),
        sent_twice=sum(count > 1 for count in sent.values()),
        run_twice=sum(count > 1 for count in runs.values()),
        killed=dict(killed),
    )


def first(name: str, begin: datetime) -> datetime:
    """Return the first due time after `begin`. Crontabs are aligned to the hour."""
    every = timedelta(seconds=EVERY_S[name])
    if "seconds" in name:
        return begin + every
    hour = begin.replace(minute=0, second=0)
    return hour + ((begin - hour) // every + 1) * every


def kill(machines: Machines, what: str, rng: random.Random) -> None:
    """Kill a process or machine with SIGKILL, and restart it after a pause."""
    choose = {"scheduler": machines.active, "leader": machines.leader}
    name = choose[what]() if what in choose else rng.choice(machines.names)
    kinds = {"scheduler": ["beat"], "worker": ["worker"], "machine": [*OPTIONS], "leader": []}[what]
    has_raftnode = what in {"machine", "leader"}
    if has_raftnode:
        machines.kill(name)
    for kind in kinds:
        machines.kill_process(kind, name)
    time.sleep(PAUSE_S)
    if has_raftnode:
        machines.start(name)
    for kind in kinds:
        machines.run(kind, name, options=OPTIONS[kind])


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--minutes", type=int, default=120)
    parser.add_argument("--speed", type=int, default=60)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--between-s", type=float, default=BETWEEN_S, help="from kill to kill")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        Machines(Path(directory), Itself(), COMMIT_TIMEOUT_S=30) as machines,
    ):
        machines.start_and_migrate()
        machines.run("worker", options=OPTIONS["worker"])
        count = accelerated(machines, **vars(options))
    print(
        f"{options.minutes} minutes at {options.speed} times the speed, seed {options.seed}: {count}"
    )
    return 1 if count.missed else 0


if __name__ == "__main__":
    sys.exit(main())
