"""What an operator does on a node. This module runs in a process of the site."""

import json
import shlex
from contextlib import contextmanager
from unittest import mock

from django.db import connection

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cli.text import rows as rows_text
from raftdjango.client.ids import numbering_request
from tests.raftdjango.ops.commands import raftctl


def undo_commands(mistake):
    """Make a mistake, and return the commands that `history` prints for it, latest first."""
    first = replication_of(connection).last_index + 1
    with numbering_request():
        mistake()
    arguments = ["--since", first, "--limit=1000", "--database=default", "--json"]
    changes = json.loads(raftctl("history", *arguments))["changes"]
    return [change["undo_update"] for change in reversed(changes) if change["undo_update"]]


def run(command, *options):
    return raftctl(*shlex.split(command)[2:], "--yes", "--timeout=60", *options)


@contextmanager
def before(owner, name, action):
    """Call `action` before each call of a function."""
    original = getattr(owner, name)

    def wrapper(*args, **kwargs):
        action()
        return original(*args, **kwargs)

    with mock.patch.object(owner, name, wrapper):
        yield


def during_the_preview(action):
    return before(rows_text, "write_rows", action)
