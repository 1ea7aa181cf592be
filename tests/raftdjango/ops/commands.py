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


def history_text(*arguments: object) -> str:
    """List the changes of the default database, because the tests archive no other."""
    return raftctl("history", "--database=default", *arguments)


def history(*arguments: str) -> dict[str, Any]:
    return json.loads(history_text("--since", "2025-06-02", "--json", *arguments))


def counts(found: dict[str, Any]) -> dict[int, dict[str, tuple[Any, ...]]]:
    return {
        change["index"]: {name: tuple(counts.values()) for name, counts in change["tables"].items()}
        for change in found["changes"]
    }
