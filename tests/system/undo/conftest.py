"""A site on one machine, with an archive."""

import json
import re
import shlex

import pytest

from tests.support.harness import Cluster
from tests.support.waiting import wait_until


class Site:
    def __init__(self, cluster):
        self.cluster = cluster
        self.worker = cluster.worker("n1")

    def request(self, code, user=""):
        return self.worker.call("request", code, user)

    def write(self, *statements, is_atomic=True):
        return self.worker.call("write", statements, is_atomic, timeout_s=120)

    def read(self, sql):
        return list(map(tuple, self.worker.call("read", sql)))

    def evaluate(self, expression):
        return self.worker.call("evaluate", expression)

    def _run(self, arguments, status, answers=(), meanwhile=""):
        words = list(map(str, arguments))
        code, stdout, stderr = self.worker.call("raftctl", words, answers, meanwhile, timeout_s=300)
        assert code == status, stdout + stderr
        return stdout, stderr

    def run(self, *arguments, status=0, **options):
        """Run a command, and return all of its output."""
        return "".join(self._run(arguments, status, **options))

    def undo(self, *arguments, status=0):
        return self.run("undo", *arguments, "--yes", "--keep-cache", status=status)

    def undo_as_json(self, *arguments, status=0):
        stdout, _ = self._run(["undo", *arguments, "--yes", "--keep-cache", "--json"], status)
        return json.loads(stdout)

    def follow(self, output, *arguments):
        """Run the last undo that a command's output recommends."""
        words = re.findall(r"manage\.py raftctl undo ([^'\n]+)", output)[-1]
        return self.undo(*shlex.split(words), *arguments)


def new_cluster(directory, **settings):
    cluster = Cluster(directory, 1, COMMIT_TIMEOUT_S=60, **settings)
    cluster.django_settings = "tests.system.undo.settings"
    cluster.files.append("files.sqlite3")
    return cluster


def await_base_backups(archive):
    wait_until(
        lambda: all(any(archive.glob(f"{name}/**/*.base")) for name in ("default", "files")),
        "the first base backups",
    )


@pytest.fixture(scope="package")
def site(tmp_path_factory):
    archive = tmp_path_factory.mktemp("archive")
    with new_cluster(tmp_path_factory.mktemp("c"), ARCHIVE=str(archive)) as cluster:
        cluster.start_and_migrate()
        await_base_backups(archive)
        yield Site(cluster)
