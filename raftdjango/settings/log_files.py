"""Set up logging on a computer that does not have the servers' log directories.

`raftdjango deploy` loads the production settings on the developer's computer. Django opens the log
files before it loads any app or command, so only `LOGGING_CONFIG` can prevent an error there.
"""

from __future__ import annotations

import logging.config
import os
from pathlib import Path
from typing import Any


def dict_config(config: dict[str, Any]) -> None:
    """Apply `LOGGING`, but print the warnings of handlers whose files cannot be written."""
    handlers = dict(config.get("handlers", {}))
    for name, handler in handlers.items():
        # A project's own handler may create its directory.
        is_standard = str(handler.get("class")).startswith("logging.")
        if is_standard and "filename" in handler and not _is_writable(Path(handler["filename"])):
            kept = {key: handler[key] for key in ("filters", "formatter") if key in handler}
            handlers[name] = {"class": "logging.StreamHandler", "level": "WARNING", **kept}
    logging.config.dictConfig({**config, "handlers": handlers})


def _is_writable(file: Path) -> bool:
    return os.access(file if os.access(file, os.F_OK) else file.parent, os.W_OK)
