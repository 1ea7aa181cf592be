"""An archiver whose jobs a test runs itself."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from raftdjango.formats.archive import Archive
from raftdjango.formats.entries.commands import FORMAT_VERSION
from raftdjango.node.archiving import archiver as archiver_module
from raftdjango.node.problems import Problems
from tests.raftdjango.node.archiving.histories import CLUSTER_ID


class Machine:
    """An archiver whose jobs run on virtual time."""

    def __init__(self, directory, bucket):
        self.now = 0
        state = mock.Mock(
            machine="n1",
            cluster_id=CLUSTER_ID,
            format_version=FORMAT_VERSION,
            leader=None,
            directory=directory,
            settings=SimpleNamespace(archive=directory, data_dir=directory),
            problems=Problems("n1", "default"),
            now=lambda: self.now,
        )
        state.name = "default"
        with mock.patch("asyncio.get_running_loop"):
            self.archiver = archiver_module.Archiver(state, mock.Mock(), mock.Mock(), mock.Mock())
        self.archiver._archive = Archive(bucket, "default")

    def repeat(self, function, seconds):
        """Run a job every two seconds, and return its last error."""
        for self.now in range(0, seconds, 2):
            self.archiver._run_job("job", function)
        return self.archiver._failure_by_job["job"].message
