"""What the proof has a worker run."""

from __future__ import annotations

import io

from django.core.management import call_command


def raftctl(*arguments: str) -> None:
    call_command("raftctl", *arguments, stdout=io.StringIO())
