"""Map the exceptions of a command on the developer's computer to messages and exit statuses."""

from __future__ import annotations

import os
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.core.management.base import CommandError

from raftdjango.ops.errors import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NOT_ATTEMPTED,
    OperationAborted,
    UsageError,
)
from raftdjango.utils.files.output import command_output

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.hosting.deploy.console import Console


@contextmanager
def site_errors(console: Console, interrupt_message: str) -> Iterator[None]:
    """Turn an expected error into a `CommandError` that shows no secrets."""
    try:
        yield
    except UsageError as error:
        raise CommandError(console.redact(str(error)), returncode=EXIT_NOT_ATTEMPTED) from None
    except OperationAborted as error:
        raise CommandError(console.redact(str(error))) from None
    except BrokenPipeError:
        # A reader such as `head` has exited. Python would fail again when it flushes the rest.
        os.dup2(os.open(os.devnull, os.O_WRONLY), command_output().fileno())
        sys.exit(EXIT_FAILED)
    except OSError as error:
        raise CommandError(f"The command failed on your computer: {error}.") from None
    except KeyboardInterrupt:
        if interrupt_message:
            console.warn(f"Interrupted. {interrupt_message}")
        sys.exit(EXIT_INTERRUPTED)
