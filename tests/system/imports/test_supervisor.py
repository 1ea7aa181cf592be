"""The supervisor of `raftdjango run` imports neither the raftnode nor the other commands."""

import signal
from contextlib import closing

import pytest

from raftdjango.formats.data_dir import layout
from tests.support.waiting import wait_until
from tests.system.container_repairs.site import Site

pytestmark = pytest.mark.cluster

NEVER_NEEDED = {
    "raftcore.storage",
    "raftdjango.ops.api",
    "raftdjango.node.applier",
    "raftdjango.hosting.deploy.config",
    "raftdjango.node.context",
    "raftdjango.node.database",
    "raftdjango.node.raft",
    "raftdjango.cli.operation",
    "raftdjango.node.write_lock",
}
SETTINGS = """
import signal, sys
signal.signal(signal.SIGUSR2, lambda *_: print(" ".join(["Modules:", *sys.modules, "Done."])))
"""


def test_the_supervisor_of_a_single_container_imports_only_what_it_uses(tmp_path):
    with closing(Site(tmp_path, 1)) as site:
        site.add_settings(SETTINGS)
        site.start()
        (node,) = site.nodes
        wait_until(lambda: list(node.volume.rglob(layout.CHECKS)), "the results of the checks")
        node.process.send_signal(signal.SIGUSR2)
        node.wait_for_log(" Done.")
    modules = set(node.log.read_text().partition("Modules:")[2].partition(" Done.")[0].split())
    assert "raftdjango.ops.alerts.monitor" in modules
    assert modules & NEVER_NEEDED == set()
