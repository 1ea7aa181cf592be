"""After any history of backups, a restore gives one complete run, or stops and says why.

The uploads of a complete run are never older than its rows.
"""

import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.raftdjango.ops.backups.runs.sites import ALIASES, DAY, HOUR, Site

FAILURES = st.just(set()) | st.sets(st.sampled_from(ALIASES))
STEPS = st.tuples(
    st.sampled_from(["daily", "manual", "retry"]), FAILURES, st.sampled_from([1, HOUR, DAY])
)


@dataclass
class Run:
    label: str
    is_daily: bool
    started_at: float
    aliases: set = field(default_factory=set)
    has_outdated_uploads: bool = False

    @property
    def usable(self):
        return self.aliases - {"files"} if self.has_outdated_uploads else self.aliases

    @property
    def is_complete(self):
        return self.usable == set(ALIASES)


class Model:
    """Makes backups, and works out from the manual's rules which files must exist."""

    def __init__(self, site, keep):
        self.site = site
        self.keep = keep
        self.history = []
        self.last_written = {}

    @property
    def runs(self):
        return [run for run in self.history if run.aliases]

    def start(self, *, is_daily):
        self.history.append(Run(f"run{len(self.history)}", is_daily, self.site.now))
        return self.history[-1]

    def manual(self, failing):
        written = set(ALIASES) - failing
        for run in self.runs:
            if not run.is_daily and not self.site.uses_bucket:
                run.aliases -= written
        run = self.start(is_daily=False)
        run.aliases = written
        self.last_written |= dict.fromkeys(written, run.label)
        self.site.manual(run.label, failing)

    def daily(self, failing):
        self.write(self.start(is_daily=True), failing, None)

    def retry(self, failing):
        attempts = [run for run in self.history if run.is_daily]
        if attempts and not attempts[-1].is_complete:
            run = attempts[-1] if attempts[-1].aliases else self.start(is_daily=True)
            self.write(run, failing, attempts[-1].started_at)

    def write(self, run, failing, retry_since):
        attempted = set(ALIASES) - run.usable
        has_new_rows = bool(attempted - failing - {"files"})
        if has_new_rows:
            attempted.add("files")
        self.site.daily(run.label, failing & attempted, keep=self.keep, retry_since=retry_since)
        written = attempted - failing
        if written:
            run.has_outdated_uploads = "files" in run.aliases - written
        run.aliases |= written
        self.last_written |= dict.fromkeys(written, run.label)
        self.prune(written)

    def prune(self, written):
        daily = [run for run in self.runs if run.is_daily]
        complete = [run for run in daily if run.is_complete]
        protected = complete[-1:] + [run for run in daily if run.aliases == set(ALIASES)][-1:]
        for alias in written:
            runs = [run for run in daily if alias in run.aliases]
            kept = protected + runs[-self.keep :]
            days = sorted({run.started_at // DAY for run in runs})
            for day in days[-self.keep :] if self.keep > 1 else []:
                kept.append(next(run for run in complete + runs if run.started_at // DAY == day))
            for run in runs:
                if run not in kept:
                    run.aliases.remove(alias)


@pytest.mark.parametrize("uses_bucket", [False, True])
@settings(max_examples=25, deadline=None)
@given(steps=st.lists(STEPS, min_size=2, max_size=8), keep=st.integers(1, 3))
@example(steps=[("manual", set(), 1), ("daily", set(), DAY)], keep=3)
@example(steps=[("daily", set(), 1), *[("daily", {"other"}, DAY)] * 2], keep=1)
@example(steps=[("daily", {"default"}, 1), ("manual", set(), 1), ("retry", set(), HOUR)], keep=1)
@example(steps=[("daily", {"other"}, 1), ("retry", {"files"}, HOUR), ("retry", set(), 1)], keep=1)
@example(steps=[("daily", set(), 1), ("daily", set(), DAY), *[("daily", set(), 1)] * 3], keep=2)
def test_restore_gives_one_complete_run_or_stops(uses_bucket, steps, keep):
    with (
        tempfile.TemporaryDirectory() as root,
        Site(Path(root), uses_bucket=uses_bucket).installed() as site,
    ):
        model = Model(site, keep)
        for action, failing, pause_s in steps:
            site.now += pause_s
            getattr(model, action)(failing)
            if model.runs:
                check_newest(site, model)
        for listed, run in zip(site.runs(), model.runs, strict=True):
            assert set(listed["files"]) == run.aliases
            if run.is_complete:
                assert site.restore("--run", listed["name"]) == [run.label] * 3
                check_uploads_are_newest(site)
            else:
                site.alternatives("is incomplete", "--run", listed["name"])


def check_uploads_are_newest(site):
    *rows, uploads = site.restored_order
    assert uploads > max(rows)


def check_newest(site, model):
    newest = model.runs[-1]
    if newest.is_complete:
        assert site.restore() == [newest.label] * 3
        check_uploads_are_newest(site)
        return
    expected = [[run.label] * 3 for run in model.runs if run.is_complete][-1:]
    if len(model.last_written) == len(ALIASES):
        expected.append([model.last_written[alias] for alias in ALIASES])
    if newest.usable == {"default", "other"}:
        expected.append([newest.label] * 2)
    assert site.alternatives("is incomplete") == expected
