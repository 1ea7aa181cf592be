"""Send the errors of requests to standard error, from which systemd copies them to the journal.

Without `DEBUG`, Django only emails these errors. Loggers outside Django need no handler, because
Python prints their warnings and errors by default.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import global_settings

from raftdjango.settings.namespace import editable

if TYPE_CHECKING:
    from raftdjango.settings.namespace import Namespace

CONFIG_FUNCTION = "raftdjango.settings.log_files.dict_config"
HANDLER = "raftdjango.journal"
STREAM_HANDLER = "logging.StreamHandler"
LOGGERS = ("django.request", "django.security")
"""Configuring their parent, `django`, would remove its default handler that emails `ADMINS`."""


def log_errors(settings: Namespace) -> None:
    """Add a handler to each of `LOGGERS` whose records don't reach a stream already."""
    default_function = global_settings.LOGGING_CONFIG
    if settings.get("LOGGING_CONFIG", default_function) not in {default_function, CONFIG_FUNCTION}:
        return  # The project sets up logging itself, so `LOGGING` may have any format.
    settings["LOGGING_CONFIG"] = CONFIG_FUNCTION
    config = editable(settings, "LOGGING")
    if not config:
        config.update(version=1, disable_existing_loggers=False)
    handlers = config.setdefault("handlers", {})
    for name in LOGGERS:
        # Naming the logger also exempts it from `disable_existing_loggers`.
        logger = config.setdefault("loggers", {}).setdefault(name, {})
        if not any(_prints(handlers.get(handler, {})) for handler in _handlers_of(config, name)):
            handlers[HANDLER] = {"class": STREAM_HANDLER}
            logger["handlers"] = [*logger.get("handlers", ()), HANDLER]


def _handlers_of(config: dict[str, Any], name: str) -> list[str]:
    loggers = config["loggers"]
    root = config.get("root") or loggers.get("") or loggers.get("root", {})
    handlers: list[str] = []
    for logger in (loggers[name], loggers.get("django", {}), root):
        handlers += logger.get("handlers", ())
        if not logger.get("propagate", True):
            break
    return handlers


def _prints(handler: dict[str, Any]) -> bool:
    # A filter may discard every record, as `RequireDebugTrue` does.
    return handler.get("class") == STREAM_HANDLER and not handler.get("filters")
