"""Shard an app that already has rows on a real node, using the code from the manual."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

import pytest

from tests.support.harness import ROOT, Cluster

pytestmark = pytest.mark.cluster

FILL = "from tests.raftdjango.shards.store.project_tests import fill; fill(type('Test', (), {}))"
SHOW = """
from raftdjango.shards import shard
for tenant in Tenant.objects.all():
    with shard(tenant.pk):
        order = Order.objects.get(tenant=tenant)
        print(order.pk, order.created, order.user, order.labels.get(), order.line_set.get().pk)
"""
UNSHARDED = """
import contextlib, raftdjango.shards
raftdjango.shards.shard = lambda key: contextlib.nullcontext()
"""


@pytest.mark.slow
def test_the_manual_moves_the_rows_of_an_app(tmp_path: Path) -> None:
    section = (
        (ROOT / "docs/guides/shards.md").read_text().split("### Shard an app that has rows")[1]
    )
    copy, drop = map(textwrap.dedent, re.findall(r"```python\n(.*?) *```", section, re.DOTALL))

    def manage(*arguments: str, code: int = 0) -> str:
        done = cluster.manage("n1", *arguments)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def shell(program: str, code: int = 0) -> str:
        return manage("shell", "--verbosity=0", "-c", program, code=code)

    with Cluster(tmp_path, 1, django_settings="tests.raftdjango.shards.store.settings") as cluster:
        cluster.files += [
            f"{stem}.sqlite3" for stem in ("shard_keys", "shard_0", "shard_1", "files")
        ]
        (unsharded := tmp_path / "n1" / "unsharded").touch()
        cluster.start()
        cluster.settle()
        manage("migrate", "--run-syncdb")
        before = shell(f"{UNSHARDED}{FILL}{SHOW}")
        assert len(before.splitlines()) == 3

        unsharded.unlink()
        for command in ("check", "migrate"):
            output = manage(command, code=1)
            assert "'shop' is sharded, but database 'default' still contains" in output
        manage("migrate", "--skip-checks")  # The guide silences the check.
        assert "rows of shop.Note are in no shard" in shell(drop, code=1)
        notes = "Note.objects.filter(order__tenant=tenant),"
        for _ in range(2):
            shell(copy.replace("Label.objects.all(),", f"Label.objects.all(), {notes}"))
        assert shell(drop + SHOW) == before
        assert "no issues" in manage("check")

        assert "--uploads DIRECTORY" in manage("dumpdata", "--database=files", code=1)
        assert "raftfiles import" in manage("loaddata", "any", "--database=files", code=1)
        assert "The shards still contain data" in manage("flush", "--no-input")
        unsharded.touch()
        assert "'shop' is not sharded, but the shards still contain its rows" in manage(
            "check", code=1
        )
        unsharded.unlink()
        manage("flush", "--all", "--no-input")
        assert manage("dumpdata", "--database=shard_1") == "[]"
        cluster.assert_quiet_logs()
