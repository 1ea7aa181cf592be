"""Runs an action only once if its form is submitted twice, as happens with a double click.

The browser shows only the response to the second request, so that request waits for the first and
repeats its result. The web server's processes share the result through a file in `DATA_DIR`,
because actions must also work while the database cannot be written.

A load balancer may send the two requests to different machines. `actions.js` therefore prevents the
second request as well.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.unix import IS_UNIX, lock_file
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Callable

REPEAT_WINDOW_S = 10.0
"""For how long after an action its form repeats the result. An operator who returns to the form
later, for example with the browser's Back button, means to run the action again."""
RECORD_BYTES_MAX = 1 << 20


class Outcome(NamedTuple):
    """What the operator is told about an action."""

    text: str
    has_failed: bool
    is_logged: bool = True


def run_once(submission: object, run: Callable[[], Outcome]) -> tuple[Outcome, bool]:
    """Call `run`, unless an equal submission has just done so.

    `submission` must be serializable as JSON. Return the outcome, and whether it is a repetition.
    """
    with ExitStack() as stack:
        try:
            descriptor = _open_record(submission)
            stack.callback(os.close, descriptor)
            if IS_UNIX:
                lock_file(descriptor, wait=True)
            earlier = _read_outcome(descriptor)
        except OSError:  # A full disk must not keep the operator from repairing the cluster.
            return run(), False
        if earlier is not None:
            return earlier, True
        outcome = run()
        with suppress(OSError):
            os.ftruncate(descriptor, 0)
            os.lseek(descriptor, 0, os.SEEK_SET)
            os.write(descriptor, json.dumps([wall_time(), *outcome]).encode())
        return outcome, False


def _open_record(submission: object) -> int:
    data_dir = get_settings().data_dir
    unsynced.remove_abandoned(data_dir, layout.ADMIN_ACTION.format("*"))
    digest = hashlib.sha256(json.dumps(submission).encode()).hexdigest()
    return unsynced.open_descriptor(data_dir / layout.ADMIN_ACTION.format(digest))


def _read_outcome(descriptor: int) -> Outcome | None:
    try:
        finished_at, *fields = json.loads(os.read(descriptor, RECORD_BYTES_MAX))
    except ValueError:  # The file is new, or its process was killed during the action.
        return None
    return Outcome(*fields) if wall_time() - finished_at < REPEAT_WINDOW_S else None
