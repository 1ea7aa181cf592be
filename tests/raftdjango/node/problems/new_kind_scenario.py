"""Adds a row to the table of problems, and checks that the new problem is shown everywhere.

An enum cannot be extended at run time, so `test_kinds.py` runs this module in a separate process,
which imports `kinds.py` with the row inserted into its source.
"""

from __future__ import annotations

import sys
from importlib.machinery import PathFinder, SourceFileLoader

import pytest
from django.template.loader import render_to_string

KINDS_MODULE = "raftdjango.node.problems.kinds"
NEXT_ROW = "    DISK_LOW = Row("
NEW_ROW = (
    "    OVERHEATED = Row(Severity.WARNING, next_step=lambda subject: "
    "f\"Cool {subject.machine}, then run: {OWN_TOOLS.command('verify')}.\")\n"
)

TEXT = "n2: its processor is at 99 degrees."
NEXT_STEP = "Cool n2, then run: manage.py raftctl verify."
MANUAL = "docs/troubleshooting.md#overheated"


class LoaderWithNewRow(SourceFileLoader):
    @classmethod
    def find_spec(cls, name, path, target=None):
        if name != KINDS_MODULE:
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = cls(name, spec.origin)
        return spec

    def get_code(self, name):
        source = self.get_source(name)
        assert source.count(NEXT_ROW) == 1
        return compile(source.replace(NEXT_ROW, NEW_ROW + NEXT_ROW), self.path, "exec")


def test_the_new_kind_is_shown_everywhere():
    # No raftdjango module may be imported before the loader is installed.
    from raftdjango.admin.context import page_context
    from raftdjango.node.problems import ProblemKind
    from raftdjango.ops.api.metrics import exposition
    from tests.raftdjango.admin.cluster_page import text_of
    from tests.raftdjango.management.commands.calling import raftctl
    from tests.raftdjango.ops.health.fake_site import site_is
    from tests.support.advice import await_health, await_problem
    from tests.support.simulated_nodes.cluster import Cluster

    with Cluster(3) as cluster:
        cluster.start().leader()
        await_health(lambda: cluster.status("n1"))
        n2 = cluster["n2"]

        def detect(detail):
            n2.node.groups["default"].context.problems[ProblemKind.OVERHEATED] = detail

        n2.process.run(lambda: detect("its processor is at 99 degrees"))
        await_problem(ProblemKind.OVERHEATED, lambda: cluster.status("n1"))
        status = cluster.status("n1")

        n2.process.run(lambda: detect(""))
        await_health(lambda: cluster.status("n1"))
        assert "raftdjango_problems" not in exposition({"default": cluster.status("n1")})

    assert status["health"]["problems"] == [
        {
            "member": "n2",
            "code": "overheated",
            "text": TEXT,
            "next_step": NEXT_STEP,
            "manual": MANUAL,
        }
    ]

    labels = 'group="default",code="overheated",severity="warning",member="n2"'
    assert f"\nraftdjango_problems{{{labels}}} 1\n" in exposition({"default": status})

    with site_is({"default": status}):
        output = raftctl("status")
        context = page_context(["default"], subcommands=())
    page = text_of(render_to_string("admin/raftdjango/_health.html", context))
    for shown in (output, page):
        assert f"Degraded: {TEXT}" in shown
        assert NEXT_STEP in shown
        assert "raftdjango help overheated" in shown


if __name__ == "__main__":
    sys.meta_path.insert(0, LoaderWithNewRow)
    # pytest's loader for rewriting assertions would take precedence over this loader.
    sys.exit(pytest.main(["-q", "--assert=plain", "-p", "no:cacheprovider", __file__]))
