"""Injects bugs into the node's code to check that the simulation detects them.

Usage: `python -m tests.support.simulated_nodes.mistakes`
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from tests import ROOT

PACKAGES = ("raftcore", "raftdjango", "tests", "demo_site")
NODE = "raftdjango/node/"
LOCKS = "raftdjango/node/write_lock/"
_RUN = """
import os, sys
os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
import django, raftdjango
assert raftdjango.__file__.startswith(os.getcwd()), raftdjango.__file__
django.setup()
from tests.support.simulated_nodes.world import Failed, World, quiet
quiet()
for seed in range(int(sys.argv[1]), int(sys.argv[2])):
    try:
        World(seed).run()
    except Failed as failed:
        print(failed)
        break
"""


class Mistake(NamedTuple):
    """A source edit that introduces a bug."""

    name: str
    file: str
    before: str
    after: str


MISTAKES = (
    Mistake(
        "a write counts before it is on the disk",
        NODE + "raft/log_writer.py",
        "        self._store.sync()\n",
        "",
    ),
    Mistake(
        "messages leave before what they say is durable",
        NODE + "raft/loop.py",
        "if effect.after <= self._persisted_ticket:\n",
        "if True:\n",
    ),
    Mistake(
        "the log is compacted before the database is synced",
        NODE + "raft/compaction.py",
        "await self._syncer.sync()",
        "True",
    ),
    Mistake(
        "a silent member's name goes to whoever claims it",
        NODE + "members/join_requests.py",
        "return Probe(member, failure=failure)",
        "return Probe(member, failure=None)",
    ),
    Mistake(
        "a lost voter stays until its replacement has been promoted",
        NODE + "members/changes.py",
        "        yield from self._retire(outgoing & self.lost_ids)\n",
        "        yield from map(Promote, sorted(incoming & learners))\n"
        "        yield from self._retire(set() if incoming else outgoing & self.lost_ids)\n",
    ),
    Mistake(
        "a cluster of one serves before it has met the others",
        NODE + "guards/split_brain.py",
        "if state.cluster_id and state.is_alone:",
        "if False:",
    ),
    Mistake(
        "the log does not go on from the copy",
        NODE + "members/plans.py",
        "        align(log, meta)",
        "        pass",
    ),
    Mistake(
        "a log that has lost its end passes for a torn write",
        NODE + "raft/watermarks.py",
        "    if position < watermark:",
        "    if False:",
    ),
    Mistake(
        "a fresh read asks no leader",
        NODE + "raft/reads.py",
        "            self._request_index(PendingRead(deadline, on_refreshed, may_skip_migration))",
        "            on_refreshed(self._state.applied_index)",
    ),
    Mistake(
        "a repeated proposal is applied again",
        "raftdjango/node/applier/outcomes.py",
        "return None if row is None else decode_apply_result(row[0])",
        "return None",
    ),
    Mistake(
        "a write that was handed over is said not to have been made",
        NODE + "raft/proposals/pending.py",
        "return self.attempts > 0",
        "return False",
    ),
    Mistake(
        "a node that differs takes no copy",
        NODE + "members/majority.py",
        "        self._state.request_snapshot(reason)\n",
        "",
    ),
    Mistake(
        "a file becomes the database without the product's own tables",
        "raftdjango/node/applier/restoring.py",
        "        _copy_system_tables(live, restored)\n",
        "        pass\n",
    ),
    Mistake(
        "an entry is applied although another write came after its snapshot",
        "raftdjango/formats/system_tables/changes.py",
        "return max([stored_index or 0, *pending.values()])",
        "return 0",
    ),
    Mistake(
        "a holder begins before its machine shows the earlier writes",
        LOCKS + "node.py",
        "host.applied_index >= grant.index",
        "True",
    ),
    Mistake(
        "writes without the lock pass the holder",
        LOCKS + "leader.py",
        "return NotAppended.HELD",
        "return None",
    ),
    Mistake(
        "the lock of a transaction that has ended goes on",
        LOCKS + "node.py",
        "        transaction = self._transaction_by_token.pop(token, None)\n",
        "        transaction = None\n",
    ),
    Mistake(
        "a holder takes rows without asking although others want some",
        LOCKS + "leader.py",
        "must_await_holder or self._may_lack_row_locks()",
        "self._may_lack_row_locks()",
    ),
    Mistake(
        "a write that is sent back stays with the leader",
        NODE + "raft/proposals/write_path.py",
        "            self._respond(sender, proposal_id, NotAppended.LOCKED)\n",
        "            self._respond(sender, proposal_id, NotAppended.LOCKED)\n            self.receive(*held)\n",
    ),
    Mistake(
        "an entry is rejected without all members' promises",
        NODE + "raft/stuck/rejection.py",
        "if member not in promise.lost or member == self._state.node_id",
        "if member == self._state.node_id",
    ),
    Mistake(
        "an entry that is under way is committed despite a promise",
        "raftdjango/node/applier/gate.py",
        "            self._check_open(last_index)\n",
        "",
    ),
)


def edited(mistake: Mistake) -> str:
    """Return the file's source with the mistake applied."""
    text = (ROOT / mistake.file).read_text()
    if text.count(mistake.before) != 1:
        raise LookupError(f"{mistake.name!r} no longer fits {mistake.file}: adapt it to the code")
    return text.replace(mistake.before, mistake.after)


def noticed(mistake: Mistake, first: int, seeds: int) -> str:
    """Return the failure message of the first seed that detects the mistake, or "" if none does."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        for package in PACKAGES:
            caches = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / package, directory / package, ignore=caches)
        (directory / mistake.file).write_text(edited(mistake))
        done = subprocess.run(
            [sys.executable, "-c", _RUN, str(first), str(first + seeds)],
            cwd=directory,
            env=os.environ | {"PYTHONPATH": str(directory)},
            check=False,
            capture_output=True,
            text=True,
        )
    if done.returncode:
        raise RuntimeError(f"{mistake.name!r} cannot be simulated:\n{done.stderr}")
    return done.stdout.strip()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="*", help="parts of names; else all")
    parser.add_argument("--seeds", type=int, default=100, help="for each (%(default)s)")
    chosen = parser.parse_args()
    missed = 0
    for mistake in MISTAKES:
        if chosen.part and not any(part in mistake.name for part in chosen.part):
            continue
        how = noticed(mistake, 0, chosen.seeds)
        missed += not how
        sys.stdout.write(f"{mistake.name}: {how[:200] or 'NOT NOTICED'}\n")
        sys.stdout.flush()
    return int(missed > 0)


if __name__ == "__main__":
    sys.exit(main())
