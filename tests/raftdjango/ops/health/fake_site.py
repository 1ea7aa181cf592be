"""Fake the statuses of a site's databases, for the admin and for `raftctl`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from raftdjango.admin.context import context_from_activity
from raftdjango.ops.health.overview import Overview
from tests.raftdjango.admin.fake_activity import QUIET


@contextmanager
def site_is(statuses: dict[str, Any]) -> Iterator[None]:
    """Give the project these databases, with these statuses."""
    with ExitStack() as stack:
        for module in ("admin.views", "cli.operation"):
            name = f"raftdjango.{module}.replicated_aliases"
            stack.enter_context(mock.patch(name, lambda: list(statuses)))
        for name, fake in {
            "admin.views.get_overview": lambda alias: Overview(alias, statuses[alias], "n1"),
            "admin.context.get_overview": lambda alias: Overview(alias, statuses[alias], "n1"),
            "admin.context.activity_context": lambda alias: context_from_activity(QUIET),
            "ops.health.overview.get_status": lambda alias, **_: statuses[alias],
            "ops.health.overview.node_client": mock.Mock(),
            "admin.context.read_audit_trail": lambda alias: [],
            "admin.site_backup.database_path": lambda alias: Path(__file__),
        }.items():
            stack.enter_context(mock.patch(f"raftdjango.{name}", fake))
        yield
