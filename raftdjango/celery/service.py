"""Run `celery worker` or `celery beat` with less memory. The arguments are Celery's own.

The generated units use this module, which works with any broker. Under `raftdjango run`, the worker
also starts the scheduler (see `forked_beat.py`).
"""

from __future__ import annotations

import gc
import os
import runpy
import sys
from contextlib import nullcontext, suppress
from importlib import import_module
from types import ModuleType
from typing import Any

from celery import signals
from django.conf import ENVIRONMENT_VARIABLE

from raftdjango.celery.forked_beat import forking_beat
from raftdjango.hosting.container.beat import is_delegated
from raftdjango.settings.deploy import DEFAULTS, deploy_settings
from raftdjango.utils.allocator import freeze_heap
from raftdjango.utils.sizing import local_size


def main() -> None:
    """Run Celery's command line."""
    _skip_interactive_shell()
    signals.celeryd_init.connect(_choose_concurrency)
    signals.worker_init.connect(_after_loading)
    signals.beat_init.connect(_after_loading)
    signals.worker_process_init.connect(_after_fork)
    with forking_beat() if is_delegated() else nullcontext():
        runpy.run_module("celery", run_name="__main__", alter_sys=True)


def _skip_interactive_shell() -> None:
    """Load the `celery amqp` command without its shell, whose libraries take 10 MB."""
    placeholder = ModuleType("click_repl")
    vars(placeholder)["register_repl"] = lambda *_args, **_kwargs: None
    sys.modules["click_repl"] = placeholder
    # If a later Celery needs more of the library, it repeats the import with the real library.
    with suppress(ImportError, AttributeError):
        import_module("celery.bin.amqp")
    del sys.modules["click_repl"]


def _choose_concurrency(conf: Any, options: dict[str, Any], **kwargs: Any) -> None:
    # Celery has already applied the project's `worker_concurrency` to the options.
    if not options.get("concurrency") and conf.worker_pool == "prefork":
        deploy = deploy_settings() if os.environ.get(ENVIRONMENT_VARIABLE) else DEFAULTS
        conf.worker_concurrency = local_size().task_processes(deploy.max_auto_workers)


def _after_loading(**kwargs: Any) -> None:
    freeze_heap()


def _after_fork(**kwargs: Any) -> None:
    gc.freeze()


if __name__ == "__main__":
    main()
