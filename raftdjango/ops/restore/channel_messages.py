"""Removes the channel layer's messages from a backup, so that none is delivered a second time."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.applier import open_for_editing
from raftdjango.models import ChannelMessage
from raftdjango.sql.schema import has_table

if TYPE_CHECKING:
    from pathlib import Path


def discard_channel_messages(path: Path) -> None:
    """Delete the channel layer's rows from the file that is about to be restored."""
    table = ChannelMessage._meta.db_table
    with open_for_editing(path) as copy:
        if has_table(copy, table):
            copy.execute(f"DELETE FROM {table}")
