"""Files on three real nodes survive the loss of a machine, and killed uploads leave no data."""

import hashlib
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from tests import ROOT
from tests.support.harness import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def cluster(tmp_path):
    with Cluster(
        tmp_path, django_settings="tests.system.files.settings", COMMIT_TIMEOUT_S=30
    ) as cluster:
        cluster.files.append("files.sqlite3")
        cluster.start()
        cluster.settle()
        yield cluster


def test_files_survive_kills_a_new_machine_and_a_backup(cluster, tmp_path):
    leader = wait_until(
        lambda: cluster.status("n1", "files").get("leader"), "a leader of the files"
    )
    first, second = (name for name in cluster.names if name != leader)
    uploader, reader, doomed = (cluster.worker(name) for name in (first, second, second))

    # A lagging machine must not report a new file as missing.
    cluster.signal(signal.SIGSTOP, second)
    name, digest = uploader.call("upload", "a/small", 1)
    reader.begin("download", name)
    cluster.signal(signal.SIGCONT, second)
    assert reader.result() == digest

    # Interrupt two uploads halfway: kill the process of the first upload, and kill the leader's
    # machine during the second.
    gates = tmp_path / "gate1", tmp_path / "gate2"
    doomed.begin("upload", "killed", 10, str(gates[0]))
    uploader.begin("upload", "a/large", 18, str(gates[1]))
    wait_until(lambda: all(gate.exists() for gate in gates), "both uploads to be half done")
    doomed.kill()
    gates[1].unlink()
    cluster.kill(leader)
    name, digest = uploader.result()
    assert reader.call("download", name) == digest
    assert not reader.call("exists", "killed")
    assert reader.call("clear_an_hour_later") == 1 + 18

    # Concurrent appends on two machines keep every line.
    lines = [f"{number:02}\n" for number in range(40)]
    uploader.begin("append_lines", "log", lines[:20])
    reader.begin("append_lines", "log", lines[20:])
    uploader.result()
    reader.result()
    assert sorted(reader.call("read_lines", "log")) == lines

    # A file that is still open when its script exits is saved.
    script = (
        "import sys; from django.core.files.storage import default_storage; "
        "sys.log = default_storage.open('log', 'a'); sys.log.write('end')"
    )
    # `cluster.manage()` would fork, and skip the exit handlers.
    command = [sys.executable, "-m", "django", "shell", "-c", script]
    subprocess.run(command, cwd=ROOT, env=cluster.environment(first), check=True)
    assert reader.call("read_lines", "log")[40:] == ["end"]

    cluster.lose_disk(leader)
    for path in (tmp_path / leader).glob("files.sqlite3*"):
        path.unlink()
    cluster.start(leader)
    cluster.settle()
    assert cluster.worker(leader).call("download", name) == digest
    cluster.assert_equal()

    backup = tmp_path / "backup.sqlite3"
    cluster.raftctl(leader, "backup", str(backup), "--database", "files")
    with closing(sqlite3.connect(backup)) as connection:
        chunks = connection.execute(
            "SELECT data FROM raft_file JOIN raft_file_piece USING (content) WHERE name = ? "
            "ORDER BY start",
            [name],
        )
        assert hashlib.sha256(b"".join(data for (data,) in chunks)).hexdigest() == digest
    uploader.call("upload", "later", 1)
    cluster.raftctl(first, "restore", str(backup), "--database", "files", "--yes")
    assert (uploader.call("exists", "later"), uploader.call("download", name)) == (False, digest)
    cluster.assert_quiet_logs()


@pytest.mark.slow
def test_gigabyte_file_is_written_and_read_in_constant_memory(cluster):
    uploader, reader = cluster.worker("n1"), cluster.worker("n2")
    name, digest = uploader.call("upload", "huge", 1100, timeout_s=900)
    assert reader.call("download", name, timeout_s=900) == digest
    assert max(uploader.call("peak_mebibytes"), reader.call("peak_mebibytes")) < 200
