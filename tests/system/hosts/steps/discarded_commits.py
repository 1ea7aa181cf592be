"""The earlier release cannot start after a crash, so the current release must repair the site.

The repair needs the current code on the machines, although no deploy can complete before it.
"""

from __future__ import annotations

import re
import shlex

from raftdjango import __version__
from tests.system.hosts.deployment import RAFTNODE
from tests.system.hosts.earlier_sites import UpgradedSite
from tests.system.hosts.host import Host
from tests.system.hosts.procedures import DATA, printed, query, stop_all_units
from tests.system.hosts.waiting import wait_until

SECTION = "guides/upgrades#No node starts after a crash"
RECOVERY = "guides/disaster-recovery#Recover without a majority"
STOP = printed(SECTION, "raftdjango stop")
DEPLOY = printed(SECTION, "raftdjango deploy")
DRY_RUN = printed(RECOVERY, "--dry-run").splitlines()[-1]
SET_ASIDE = printed(RECOVERY, "set-aside")

OLDER_COPY = f"{DATA}/older-copy"
DISCARD_COMMITS = """
import os, pathlib, sys
from raftcore.storage import WriteAheadLog
from raftcore.types import Membership, SnapshotMeta
from raftdjango.data_dir import layout  # This script runs in release 0.9.

data, older_copy, index, *voters = sys.argv[1:]
group = pathlib.Path(data, "raft/default")
log = WriteAheadLog.open(group / layout.LOG_DIR)
(entry,) = log.entries(int(index), int(index), 0)
meta = SnapshotMeta(entry.index, entry.term, entry.time_ms, Membership(frozenset(voters)))
log.compact(meta, entry.index)
log.close()
(group / layout.STOP_INDEX).unlink(missing_ok=True)  # Only an orderly stop writes this file.
for path in pathlib.Path(data).glob("db.sqlite3-*"):
    path.unlink()
os.replace(older_copy, pathlib.Path(data, "db.sqlite3"))
"""


def applied_index(host: Host) -> int:
    return query(host, "SELECT applied_index FROM raftdjango_state")[0]


def crash_and_discard_commits(site: UpgradedSite) -> None:
    """Leave each database behind the start of its log, as SQLite's recovery would."""
    copy = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).backup(sqlite3.connect(sys.argv[2]))"
    for host in site.hosts:
        run_python(host, copy, f"{DATA}/db.sqlite3", OLDER_COPY)
    site.clients.wait_for_writes(10)
    compacted_index = applied_index(site.hosts[0])
    site.clients.wait_for_writes(10)
    for host in site.hosts:
        wait_until(lambda host=host: applied_index(host) > compacted_index, f"writes on {host}")
    stop_all_units(site.hosts)
    voters = [host.name for host in site.hosts]
    for host in site.hosts:
        run_python(host, DISCARD_COMMITS, DATA, OLDER_COPY, str(compacted_index), *voters)
        host.run(f"systemctl start {RAFTNODE}; systemctl --no-block start multi-user.target")


def run_python(host: Host, code: str, *arguments: str) -> None:
    python = "/srv/mysite/current/.venv/bin/python"
    host.run(f"cd /; runuser -u mysite -- {shlex.join([python, '-B', '-c', code, *arguments])}")


def for_node(host: Host, command: str) -> str:
    return re.sub(r"--node n\d", f"--node {host.name}", command)


def test_site_whose_nodes_cannot_start_is_recovered_and_upgraded(site: UpgradedSite) -> None:
    if __version__ in site.installed_versions():
        rollback = site.checkout.raftdjango("rollback", site.first_release, "--yes")
        assert rollback.status == 0, rollback.output
    site.commit_new_version()
    with site.clients.tolerating_failures():
        crash_and_discard_commits(site)

        # An owner who has not read the manual begins with an ordinary deploy.
        output = site.type(None, DEPLOY, status=1)
        # If a single raftnode is between two restarts, the deploy replaces it and quotes its log.
        assert re.search(
            r"guides/upgrades/no-node-starts-after-a-crash|recover .*--dry-run", output
        )

        site.type(None, STOP)
        assert re.search("recover .*--dry-run", site.type(None, DEPLOY, status=1))
        site.type(None, STOP)
        last_entries = {}
        for host in site.hosts:
            preview = site.type(None, for_node(host, DRY_RUN))
            assert "No write will be missing" in preview
            last = re.search(r"db.sqlite3: The last entry is ([\d,]+) in term ([\d,]+)", preview)
            last_entries[host] = [int(last[group].replace(",", "")) for group in (2, 1)]
        chosen = max(site.hosts, key=last_entries.get)
        site.type(None, for_node(chosen, DRY_RUN.removesuffix(" --dry-run")))
        assert site.get(chosen, "/raft/health") == {"status": "ok"}
        for host in site.others(chosen):
            site.type(None, for_node(host, SET_ASIDE))
        site.deploy()

    assert site.installed_versions() == {__version__}
    site.assert_tasks_run()
    site.assert_databases_are_identical()
