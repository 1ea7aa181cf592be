"""The main program of a `Worker` process. It runs the scripts that the test requests."""

from __future__ import annotations

import importlib
import json
import sys
import traceback
from typing import Any

import django
from django.conf import settings


def main() -> None:
    django.setup()
    scripts = importlib.import_module(settings.SCRIPTS)
    _send({"result": "ready"})
    for line in sys.stdin:
        name, arguments = json.loads(line)
        try:
            answer = {"result": getattr(scripts, name)(*arguments)}
        except Exception as error:
            answer = {
                "error": type(error).__name__,
                "message": str(error),
                "traceback": traceback.format_exc(),
            }
        _send(answer)


def _send(answer: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(answer) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
