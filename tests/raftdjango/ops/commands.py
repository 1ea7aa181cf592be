"""Run `raftctl` subcommands and parse their output."""

from __future__ import annotations

import json
from io import StringIO
from typing import Any

from django.core.management import call_command


def raftctl(*arguments: object) -> str:
    out = StringIO()
    call_command("raftctl", *map(str, arguments), stdout=out)
    return out.getvalue()


def history(*arguments: str) -> dict[str, Any]:
    return json.loads(raftctl("history", "--since", "2025-06-02", "--json", *arguments))


def counts(found: dict[str, Any]) -> dict[int, dict[str, tuple[Any, ...]]]:
    return {
        change["index"]: {name: tuple(counts.values()) for name, counts in change["tables"].items()}
        for change in found["changes"]
    }
