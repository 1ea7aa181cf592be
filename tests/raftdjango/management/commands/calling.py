"""Run `raftctl` in the test's process, without colors."""

from __future__ import annotations

import io

from django.core.management import call_command


def raftctl(*arguments: str) -> str:
    """Run the command, and return its output."""
    out = io.StringIO()
    call_command("raftctl", *arguments, stdout=out, no_color=True)
    return out.getvalue()
