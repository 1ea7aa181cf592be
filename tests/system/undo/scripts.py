"""What the site's requests and its operator do. These functions run in a `Worker`."""

import resource
from contextlib import ExitStack, nullcontext
from io import StringIO
from unittest import mock

from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import CommandError, call_command
from django.db import connection, transaction

from raftdjango.backends.node_client.origins import originating
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cli.terminal import Terminal
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.ops.undo import writing
from raftdjango.storage import tables
from tests.system.undo.models import Comment, Ticket

tables.UNUSED_RETENTION_S = 0  # The contents of a deleted file must come from the archive.
writing.BATCH_ROWS_MAX = 10_000  # A transaction holds its rows in memory.
NAMES = {
    "Comment": Comment,
    "ContentFile": ContentFile,
    "Ticket": Ticket,
    "User": User,
    "cache": cache,
    "connection": connection,
    "storage": default_storage,
}


def request(code, user=""):
    """Run Python code as one request, and return the log index of its last commit."""
    with originating(OriginKind.REQUEST, "POST tickets/update/", str(user)):
        exec(code, dict(NAMES))
    return replication_of(connection).last_index


def write(statements, is_atomic):
    """Run SQL as one request, and return the log index of its last commit."""
    with (
        originating(OriginKind.REQUEST, "POST sql/"),
        transaction.atomic() if is_atomic else nullcontext(),
        connection.cursor() as cursor,
    ):
        for statement in statements:
            cursor.execute(statement)
    return replication_of(connection).last_index


def read(sql):
    with connection.cursor() as cursor:
        return cursor.execute(sql).fetchall()


def evaluate(expression):
    return eval(expression, dict(NAMES))


def raftctl(arguments, answers, meanwhile):
    """Return a command's exit status, its standard output and its standard error.

    With `answers`, the command has a terminal. `meanwhile` is a request that arrives while the
    operator reads the preview.
    """
    stdout, stderr = StringIO(), StringIO()

    def answer(prompt):
        stdout.write(f"{prompt}\n")
        if meanwhile:
            request(meanwhile)
        return answers.pop(0)

    with ExitStack() as patches:
        if answers:
            patches.enter_context(mock.patch.object(Terminal, "can_ask", new=True))
            patches.enter_context(mock.patch("builtins.input", answer))
        try:
            call_command("raftctl", *arguments, stdout=stdout, stderr=stderr)
        except CommandError as error:
            return error.returncode, stdout.getvalue(), f"{stderr.getvalue()}{error}"
    return 0, stdout.getvalue(), stderr.getvalue()


def peak_memory_mib():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024
