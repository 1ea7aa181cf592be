"""Scripts that the archive proof runs in an application process."""

from __future__ import annotations

import io

from django.core.management import call_command


def raftctl(*arguments: str) -> None:
    call_command("raftctl", *arguments, stdout=io.StringIO())
