"""Store backups in each release's own layouts: `python -m tests.system.releases.old_backups 0.9`.

A release makes two daily backups in `directory` and in `bucket`, and then a manual backup in
`manual` and in `bucket/manual`. The table `label` in each database says which backup a file is.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.releases.__main__ import sources
from tests.system.releases.stored import BACKUP_ALIASES, BACKUP_SETTINGS, pack

SET_LABEL = """
from django.db import connections
for connection in connections.all():
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS label (id INTEGER PRIMARY KEY, text TEXT)")
        cursor.execute("REPLACE INTO label VALUES (1, %s)", ["{label} " + connection.alias])
"""


def make(release: str, directory: Path) -> None:
    nodes = directory / "nodes"
    with Cluster(nodes, 1, django_settings=BACKUP_SETTINGS, COMMIT_TIMEOUT_S=60) as cluster:

        def manage(*arguments: str) -> None:
            result = cluster.manage("n1", *arguments)
            assert result.returncode == 0, result.stderr

        cluster.roots["n1"] = sources(release, directory / "sources", {})
        (nodes / "directory").mkdir()
        (nodes / "bucket").mkdir()
        cluster.start()
        wait_until(lambda: " ready" in cluster.log_of("n1"), "the node")
        for alias in BACKUP_ALIASES:
            manage("migrate", "--database", alias, "--run-syncdb", "--skip-checks")
        for label in ("first", "second"):
            manage("shell", "-c", SET_LABEL.format(label=f"{release} {label}"))
            for location in (str(nodes / "directory"), "bucket"):
                cluster.settings["BACKUPS"] = location
                manage("raftctl", "autobackup", "--force", "--timeout=60")
        manage("shell", "-c", SET_LABEL.format(label=f"{release} manual"))
        manage("raftctl", "backup", str(nodes / "manual"), "--all", "--timeout=60")
        manage("raftctl", "backup", "manual", "--all", "--storage", "bucket", "--timeout=60")
    files = {
        str(path.relative_to(nodes)): path.read_bytes()
        for location in ("directory", "bucket", "manual")
        for path in (nodes / location).rglob("*")
        if path.is_file()
    }
    assert not any(bytes(directory) in content for content in files.values())
    pack(f"backups-{release}", files, {})


if __name__ == "__main__":
    for release_name in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            make(release_name, Path(temporary))
