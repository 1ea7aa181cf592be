"""Detects a test run, and replaces the extra databases with scratch databases (see `scratch.py`).

Django sends no signal when a test run begins, and a project may use its cache as early as in
`AppConfig.ready()`. `start_if_testing()` is therefore called when raftdjango's app is ready, before
each connection is opened, and when Django plans its test databases.

Every process imports this module. A process that was mistaken for a test run would lose its
uploads, so it is not enough that a test framework has been imported.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
import traceback
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.dispatch import Signal

from raftdjango.conf import configured_path, extra_aliases, replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.testing.scratch import ScratchDatabases

SCRATCH_VARIABLE = "RAFTDJANGO_SCRATCH_DATABASES"
"""Maps each replaced file to its scratch file and its cluster's address, for child processes."""
RUNNER_MODULES = ("django.test.runner", "_pytest.runner")

started = Signal()
"""Sent after the scratch databases have been set up."""
is_pytest = False
"""Whether pytest is running in this process, and has loaded `plugin.py`."""
scratch: ScratchDatabases | None = None
"""The scratch databases, during a test run of a project that has extra databases."""
_has_started = False
"""Whether a test run has been detected. Settings that a test overrides later are ignored."""


def start_if_testing() -> None:
    """Set up the scratch databases if this process runs tests or was started by a test."""
    global scratch, _has_started
    if _has_started:
        return
    is_testing = _is_test_process() or _has_active_runner()
    if not (is_testing or SCRATCH_VARIABLE in os.environ):
        return
    aliases = scratch_aliases()
    inherited = _inherited_databases(aliases)
    _has_started = is_testing or bool(inherited)
    if not inherited and not (is_testing and aliases):
        return
    from raftdjango.testing.scratch import ScratchDatabases

    scratch = ScratchDatabases()
    atexit.register(scratch.close)
    if inherited:
        scratch.join(inherited)
    else:
        scratch.create(aliases)
    started.send(None)


def has_started() -> bool:
    """Return whether a test run has been detected."""
    return _has_started


def finish() -> None:
    """Switch back to the real databases if this program may do other work after its tests."""
    global scratch, _has_started
    if scratch is not None and not _is_test_process():
        atexit.unregister(scratch.close)
        scratch.close()
        scratch.restore_settings()
        scratch = None
        _has_started = False


def checkpoint() -> Callable[[], None]:
    """Return a function that resets the scratch databases, if any, to their current contents."""
    return scratch.checkpoint() if scratch is not None else lambda: None


def is_reserved(alias: str) -> bool:
    """Return whether an alias has a scratch database that Django must not manage."""
    return scratch is not None and alias in scratch.paths and alias in extra_aliases()


def scratch_aliases() -> list[str]:
    """Return the aliases of the databases that tests can use without listing them.

    A database that is not reserved qualifies if it has both the alias and the purpose that the
    manual suggests. Any other database probably holds models, so Django must keep guarding it.
    """
    databases: dict[str, Any] = settings.DATABASES
    return [
        alias
        for alias in replicated_aliases()
        if (alias in extra_aliases() or _has_suggested_purpose(alias))
        and not databases[alias].get("TEST", {}).get("MIRROR")
    ]


def _has_suggested_purpose(alias: str) -> bool:
    match alias:
        case "cache":
            caches = _backends("CACHES", "raftdjango.cache.ReplicatedCache")
            used = [cache.get("LOCATION") for cache in caches]
        case "files":
            storages = _backends("STORAGES", "raftdjango.storage.ReplicatedStorage")
            used = [storage.get("OPTIONS", {}).get("database", alias) for storage in storages]
        case "channels":
            layers = _backends("CHANNEL_LAYERS", "raftdjango.channels.ChannelLayer")
            used = [layer.get("CONFIG", {}).get("database") for layer in layers]
        case "tasks":
            url = str(getattr(settings, "CELERY_BROKER_URL", ""))
            used = [url.removeprefix("raftdjango://").strip("/")]
        case _:
            used = []
    return alias in used


def _backends(setting: str, backend: str) -> list[dict[str, Any]]:
    configs = getattr(settings, setting, {}).values()
    return [config for config in configs if config.get("BACKEND") == backend]


def _inherited_databases(aliases: list[str]) -> dict[str, list[str]]:
    """Return the scratch file and the address for each database that the parent has replaced."""
    # Each xdist worker needs its own databases, and a raftnode must only open the real files.
    if is_pytest or sys.argv[1:2] in (["raftnode"], ["raftctl"]):
        return {}
    published = json.loads(os.environ.get(SCRATCH_VARIABLE, "{}"))
    paths = {alias: str(configured_path(alias)) for alias in aliases}
    return {alias: published[path] for alias, path in paths.items() if path in published}


def _is_test_process() -> bool:
    """Return whether this process exists only to run tests."""
    if sys.argv[1:2] in (["test"], ["testserver"]):
        programs = ("manage.py", "django-admin", "django/__main__.py")
        return is_pytest or any(map(Path(sys.argv[0]).match, programs))
    return is_pytest


def _has_active_runner() -> bool:
    """Return whether the caller was called by a test runner that has set up Django for tests."""
    state = getattr(sys.modules.get("django.test.utils"), "_TestState", None)
    if not hasattr(state, "saved_data"):
        return False
    # Django's tutorial also calls `setup_test_environment()`, in a shell with the real databases.
    return any(
        frame.f_globals.get("__name__") in RUNNER_MODULES
        or frame.f_code.co_name == "setup_databases"
        for frame, _ in traceback.walk_stack(sys._getframe())
    )
