"""Random histories of a site, with every way to restore or copy it.

After each restore, every row has its own file unless the command has named that file, the cache is
empty, and no task runs again without consent. A copy runs no task at all.
"""

import random
import re
import shlex
import time
from datetime import UTC, datetime

import pytest

from tests.support.sweeps import sweep_seeds
from tests.system.restores.site import Machines, Site

pytestmark = pytest.mark.cluster

RESTORES = 3


class History:
    def __init__(self, site, seed):
        self.site = site
        self.random = random.Random(seed)
        self.visitor = site.worker(site.names[-1])
        self.points = []
        """The restore points in the archive, as a log index and a time."""
        self.undo = None
        self.deleted = []
        self.reused = set()

    def mark(self):
        time.sleep(0.002)  # A time identifies an entry only to the millisecond.
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        self.points.append((self.site.index(), now))
        time.sleep(0.002)

    def upload(self):
        """Add documents, of which the first takes the name of the last deleted file."""
        self.reused.update(self.deleted[-1:])
        self.site.call("upload", self.random.randint(1, 4), self.deleted[-1:])

    def delete(self):
        names = list(self.site.call("documents"))
        names = self.random.sample(names, min(len(names), 3))
        first, second = self.random.sample(["delete_files", "delete_rows"], 2)
        self.site.call(first, names)
        self.visitor.call("upload", 1)
        self.site.settle()
        self.mark()
        if self.random.random() < 0.3:
            self.site.call("back_up")
        self.site.call(second, names)
        self.deleted += names

    def add_tasks(self):
        self.site.call("queue_task")
        self.site.call("add_due_schedule", self.random.random() < 0.3)
        self.mark()

    def work(self):
        assert not self.site.work()

    def back_up(self):
        failing_alias = self.random.choice([None, "default", "files"])
        self.site.call("back_up", failing_alias)
        if failing_alias:
            self.random.choice([self.upload, self.delete])()
            self.site.call("back_up")

    def live(self):
        steps = [self.upload, self.delete, self.add_tasks, self.work, self.back_up]
        first_steps = [self.add_tasks, self.back_up, self.delete, self.upload]
        for step in [*first_steps, *self.random.choices(steps, k=3)]:
            step()
        self.work()
        self.site.call("cached", "computed from later rows")
        self.site.await_archive()

    def restore(self):
        site = self.site
        holds_tasks = self.random.random() < 0.7
        words = self.choose_command()
        words.append("--hold-tasks" if holds_tasks else "--run-tasks")
        output = site.output(*words, "--yes")
        missing = site.missing_files(output)
        assert missing <= self.reused or not site.archive, output
        assert site.call("cached") is None
        if repeated := site.work():
            assert not holds_tasks, (repeated, output)
            assert "may have already run" in output
        site.call("delete_rows", sorted(missing))
        if undo := re.search(r"^    manage.py raftctl restore .*(--undo .*)", output, re.MULTILINE):
            self.undo = shlex.split(undo[1])

    def choose_command(self):
        run = self.random.choice(self.site.complete_runs())
        commands = [["restore", "--all", "--run", run]]
        if self.site.archive:
            index, at = self.random.choice(self.points)
            commands += [["restore", "--all", "--as-of", at], ["restore", index]]
        if self.undo:
            commands.append(["restore", *self.undo])
        return self.random.choice(commands)

    def copy(self, directory):
        """Make a clone, or recover the site onto an empty machine."""
        site = self.site
        source = [site.backups, "--run", self.random.choice(site.complete_runs())]
        if site.archive and self.random.random() < 0.5:
            source = ["--archive", site.archive, "--as-of", self.random.choice(self.points)[1]]
        command = self.random.choice([["clone"], ["restore", "--all", "--hold-tasks"]])
        with Machines(directory) as copy:
            output = copy.output(*command, *source, "--yes")
            copy.start()
            copy.leader()
            missing = copy.missing_files(output)
            assert missing <= self.reused or "--archive" not in source, output
            assert copy.call("work") == [], output


@sweep_seeds(24, quick=2)
def test_a_restored_site_is_whole(seed, tmp_path):
    size = 3 if seed % 6 == 5 else 1
    with Site(tmp_path, size, has_archive=seed % 2 == 0) as site:
        site.start_and_migrate()
        history = History(site, seed)
        history.upload()
        for _ in range(RESTORES):
            history.live()
            history.restore()
        site.await_archive()
        history.copy(tmp_path / "copy")
        site.assert_equal()
