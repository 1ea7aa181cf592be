"""Scripts that application processes run while their machine's files are corrupted and replaced."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from django.db import connection, transaction

from tests.support.project.models import Item, Note
from tests.support.waiting import wait_until
from tests.system.cluster.scripts import *  # noqa: F403

_cursors: list[Any] = []


def count_on_a_kept_cursor() -> int:
    if not _cursors:
        _cursors.append(connection.cursor())
    _cursors[0].execute("SELECT count(*) FROM project_item")
    return int(_cursors[0].fetchone()[0])


def iterate_over_items() -> list[str]:
    return [item.name for item in Item.objects.iterator()]


def read_notes() -> int:
    return len(Note.objects.all())


def create_in_a_paused_block(name: str, started_file: str, go_file: str) -> None:
    with transaction.atomic():
        Item.objects.create(name=name, value=Item.objects.count())
        Path(started_file).touch()
        wait_until(Path(go_file).exists, "the test to go on", 120)
