"""A site on real raftnodes, and the copies that are made of it."""

import json
import re
from collections import Counter
from pathlib import Path

from raftdjango.formats.archive import open_archive
from tests.support.harness import Cluster
from tests.support.waiting import wait_until

MANAGE_PY = """
from django.core.management import execute_from_command_line
execute_from_command_line()
"""


class Machines(Cluster):
    def __init__(self, directory: Path, size: int = 1, **locations: Path) -> None:
        settings = {name: str(path) for name, path in locations.items()}
        module = "tests.system.restores.settings"
        super().__init__(directory, size, django_settings=module, COMMIT_TIMEOUT_S=60, **settings)
        self.files += ["cache.sqlite3", "files.sqlite3"]
        self._worker = None

    def call(self, script, *arguments):
        self._worker = self._worker or self.worker("n1")
        return self._worker.call(script, *arguments)

    def output(self, *arguments, status=0):
        """Run `raftctl`, and return both of its output streams."""
        result = self.manage("n1", "raftctl", *map(str, arguments), "--timeout=60")
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def missing_files(self, output):
        """Check that every row has its file unless `output` names it. Return the missing files."""
        missing = {name for name, exists in self.call("documents").items() if not exists}
        _, _, warning = output.partition("Rows whose uploaded file will be missing")
        assert missing == set(re.findall(r"\* (\w+) \(restores.Document.file\)", warning)), output
        return missing


class Site(Machines):
    """Production, with a record of each task that has run."""

    def __init__(self, directory: Path, size: int = 1, *, has_archive: bool = True) -> None:
        self.backups = directory / "backups"
        self.archive = directory / "archive" if has_archive else None
        locations = {"BACKUPS": self.backups} | ({"ARCHIVE": self.archive} if has_archive else {})
        for path in locations.values():
            path.mkdir()
        super().__init__(directory / "site", size, **locations)
        self.runs = Counter()

    def work(self):
        """Run all tasks that are due, and return the ids of those that had already run."""
        ids = self.call("work")
        repeated = {task_id for task_id in ids if task_id in self.runs}
        self.runs.update(ids)
        return repeated

    def index(self):
        return self.await_status("n1")["applied_index"]

    def await_archive(self):
        self.settle()
        for alias in ("default", "files") if self.archive else ():
            index = self.await_status("n1", alias)["applied_index"]
            archive = open_archive(alias, str(self.archive))

            def has_index(archive=archive, index=index):
                # The first base backup may be taken at a later index than this one.
                return any(
                    item.bases and item.end.last >= index and item.bases_for(item.end.last)
                    for item in archive.timelines()
                )

            wait_until(has_index, f"the archive of {alias}")

    def complete_runs(self):
        runs = json.loads(self.raftctl("n1", "backups", str(self.backups), "--json"))["runs"]
        return [run["name"] for run in runs if not run["missing"]]


class Laptop(Machines):
    """A developer's computer, whose raftnode starts on demand."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.nodes_setting["n1"] = {}
        (directory / "manage.py").write_text(MANAGE_PY)
