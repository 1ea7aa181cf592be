"""Records what a process has done as a line in a file that all machines of the test share."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any


def note(kind: str, **fields: Any) -> None:
    """Append a line with a single write, so that lines of several processes do not interleave."""
    line = json.dumps({"kind": kind, **fields}) + "\n"
    file = os.open(Path(os.environ["NOTES"]), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(file, line.encode())
    finally:
        os.close(file)
