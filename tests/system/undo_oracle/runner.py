"""Plays a case on the site, undoes its requests, and collects the faults."""

import os
import random
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tests.support.harness import Cluster, Worker, WorkerError
from tests.system.undo_oracle import judge
from tests.system.undo_oracle.rules import Expectation
from tests.system.undo_oracle.states import NEVER_UNDONE, State
from tests.system.undo_oracle.workload import Step, Workload, initial_operations
from tests.system.undo_oracle.writes import Write

SETTINGS = "tests.system.undo_oracle.settings"
TRIALS = 4
"""The number of requests that a generated case undoes one at a time."""


class Case(NamedTuple):
    steps: list[Step]
    trials: list[list[int]]
    """Each trial undoes its requests in this order, and then undoes those undos."""
    rewinds: bool
    """Whether the case ends by undoing all requests, newest first."""
    is_large: bool = False
    """Whether every UPDATE and DELETE counts as large, and so is replicated without its rows."""

    @classmethod
    def parse(cls, steps, *fields):
        return cls([Step(*step) for step in steps], *fields)


class Fault(Exception):
    """The undo broke a rule."""


def require_none(sentences):
    if sentences := list(sentences):
        raise Fault("\n".join(sentences))


class Stock:
    """The project on stock SQLite."""

    def __init__(self, directory):
        environment = os.environ | {"DJANGO_SETTINGS_MODULE": SETTINGS}
        self._worker = Worker(environment, directory / "stock.log")
        self._worker.call("create_tables")

    def close(self):
        self._worker.close()

    def _reset(self):
        return State.parse(self._worker.call("reset", list(initial_operations())))

    def play(self, steps):
        self._reset()
        for step in steps:
            self._worker.call("perform", *step[1:])
        return State.parse(self._worker.call("read_rows"))

    def generate(self, seed):
        """Return the case of a seed. Its operations all succeed, and so depend on no failure."""
        workload = Workload(seed)
        state = self._reset()
        steps = []
        for request in workload.schedule():
            step = workload.step(request, len(steps) + 1, state)
            outcome = self._worker.call("perform_and_read", *step[1:])
            state = State.parse(outcome["rows"])
            for number in reversed(outcome["failed"]):
                del step.operations[number]
            if step.operations:
                steps.append(step)
        return Case(steps, _choose_trials(seed, steps), rewinds=True, is_large=seed % 4 == 0)


def _choose_trials(seed, steps):
    chooser = random.Random(seed)
    groups = overlapping_requests(steps)
    earlier = [(request, number) for number, group in enumerate(groups[:-1]) for request in group]
    trials = []
    for request, number in chooser.sample(earlier, min(TRIALS, len(earlier))):
        # This follows the advice to undo a later change first.
        later = [chooser.choice(chooser.choice(groups[number + 1 :]))]
        trials.append([*later, request] if chooser.random() < 0.25 else [request])
    return trials


def overlapping_requests(steps):
    """Divide the requests into groups, each of which ends before the next one begins."""
    last_seconds = {step.request: step.second for step in steps}
    groups = []
    end = 0
    for step in steps:
        if step.second > end:
            groups.append(set())
        groups[-1].add(step.request)
        end = max(end, last_seconds[step.request])
    return [sorted(group) for group in groups]


class Site:
    """A raftnode with two databases and an archive, and one application process."""

    def __init__(self, directory):
        (directory / "archive").mkdir(parents=True)
        self._cluster = Cluster(
            directory,
            1,
            django_settings=SETTINGS,
            COMMIT_TIMEOUT_S=60,
            ARCHIVE=str(directory / "archive"),
        )
        self._cluster.files.append("files.sqlite3")
        with ExitStack() as stack:
            stack.enter_context(self._cluster)
            self._cluster.start()
            self._cluster.leader()
            self._cluster.await_level("n1")
            self.call = self._cluster.worker("n1").call
            self.call("create_tables")
            self._cluster.raftctl("n1", "history")  # Waits for the first base backups.
            self.close = stack.pop_all().close


class Game:
    """One case on a site. `counts` tallies the undos that pass, by their outcome."""

    def __init__(self, case, site, stock, counts):
        self._case = case
        self._site = site
        self._stock = stock
        self._counts = counts
        self._writes = []
        self._commits = {}
        """One commit of each request that has written anything."""
        site.call("set_threshold", case.is_large)
        self._now = State.parse(site.call("reset", list(initial_operations())))
        for step, outcome in zip(case.steps, site.call("play", case.steps), strict=True):
            after = State.parse(outcome["rows"])
            self._writes.append(Write(step, self._now, after, outcome["touches"]))
            self._now = after
            if outcome["commit"]:
                self._commits[step.request] = outcome["commit"]

    def check(self):
        """Raise `Fault` if any undo breaks a rule."""
        for requests in self._case.trials:
            try:
                self._try([request for request in requests if request in self._commits], [])
            except Fault as fault:
                raise Fault(f"In the trial {requests}:\n{fault}") from None
        if self._case.rewinds:
            self._rewind()

    def _undo(self, *commits):
        try:
            report = self._site.call("undo", commits)
        except WorkerError as error:
            raise Fault(f"The undo failed with {error}") from None
        self._now = State.parse(report["rows"])
        return report

    def _undo_exactly(self, commits, expected, subject):
        report = self._undo(*commits)
        require_none(f"{subject}: {conflict}" for conflict in report["conflicts"])
        require_none(judge.compare(expected, self._now, subject))
        return report

    def _try(self, requests, undone):
        """Undo the first request, try the others, and undo the undo."""
        if not requests:
            return
        request, *others = requests
        before = self._now
        report = self._undo_and_judge(request, undone)
        if not report["conflicts"]:
            self._try(others, [*undone, request] if report["commit"] else undone)
        if report["commit"]:
            result = self._now
            again = self._undo(self._commits[request])
            require_none(judge.compare(result, self._now, "After a second undo"))
            if again["commit"] or bool(again["conflicts"]) > bool(report["conflicts"]):
                raise Fault(f"A second undo has something to do: {again['preview']}")
            self._undo_exactly([report["commit"]], before, "After undoing the undo")

    def _undo_and_judge(self, request, undone):
        writes = [write for write in self._writes if write.request not in undone]
        expectation = Expectation(request, writes, self._now)
        report = self._undo(self._commits[request])
        faults = list(judge.check_undo(expectation, self._now, report))
        if expectation.is_independent and not undone:
            stock = self._stock.play(step for step in self._case.steps if step.request != request)
            faults += judge.compare_with_stock(stock, self._now, report)
            branch = "independent"
        elif report["conflicts"]:
            branch = "partly undone" if report["commit"] else "blocked"
        else:
            branch = "after another undo" if undone else "merged"
        require_none([*faults, *report["conflicts"]] if faults else [])
        self._counts[branch] += bool(report["preview"])
        return report

    def _rewind(self):
        """Undo everything. Requests that overlap have no order, so they are undone as one."""
        sessions = self._now.table(NEVER_UNDONE)
        commits = []
        for group in reversed(overlapping_requests(self._case.steps)):
            start = next(write.before for write in self._writes if write.request in group)
            commits += [self._commits[request] for request in group if request in self._commits]
            if not commits:
                continue
            report = self._undo_exactly(commits, start.replace(sessions), f"After undoing {group}")
            # A save that changed nothing cannot be undone alone, but it blocks earlier changes.
            if report["commit"]:
                commits = []
                self._counts["rewound"] += 1


class Oracle:
    """Checks cases. An undo replays the site's whole log, so a site is used for only a few."""

    CASES_PER_SITE = 6

    def __init__(self, directory):
        self.counts = Counter()
        self._directory = directory
        self._stack = ExitStack()
        self._site = None
        self._case_count = 0
        self.stock = Stock(directory)

    def close(self):
        self._stack.close()
        self.stock.close()

    def check(self, case):
        """Return a description of the first fault, or None."""
        if self._case_count % self.CASES_PER_SITE == 0:
            self._stack.close()
            directory = self._stack.enter_context(TemporaryDirectory(dir=self._directory))
            self._site = self._stack.enter_context(closing(Site(Path(directory))))
        self._case_count += 1
        try:
            Game(case, self._site, self.stock, self.counts).check()
        except Fault as fault:
            return str(fault)
        return None

    def reduce(self, case):
        """Return a failing case from which no trial, request or operation can be removed."""
        position = 0
        while candidates := list(_smaller_cases(case))[position:]:
            if self.check(candidates[0]):
                case = candidates[0]
            else:
                position += 1
        return case


def _smaller_cases(case):
    if case.rewinds and case.trials:
        yield case._replace(rewinds=False)
        yield case._replace(trials=[])
    if len(case.trials) > 1:
        yield from (case._replace(trials=[trial]) for trial in case.trials)
    for request in sorted({step.request for step in case.steps}):
        yield case._replace(steps=[step for step in case.steps if step.request != request])
    for step in case.steps:
        for operation in step.operations:
            rest = step._replace(
                operations=[item for item in step.operations if item is not operation]
            )
            steps = [rest if other is step else other for other in case.steps]
            yield case._replace(steps=[other for other in steps if other.operations])
