"""Warn about machines whose memory or disk is too small for the site.

The estimates are based on cookiecutter-django. A project may need less, and a deploy may be urgent,
so a shortage never stops the deploy. All amounts are in MiB.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings

from raftdjango.conf import replicated_aliases
from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.remote.resources import measure_resources
from raftdjango.integration.checks.lenient_settings import database_name_setting
from raftdjango.utils.files.space import bytes_to_keep_free
from raftdjango.utils.sizing import AUTO, MachineSize

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.resources import Resources

MIB = 2**20
BASE_MEMORY = 350
"""The operating system, the proxy and the commands that a deploy runs."""
SERVICE_MEMORY = 75
FORKED_PROCESS_MEMORY = 35
RELEASE_SPACE = 1024
"""A new release with its packages and, in the first deploy, Python and Caddy."""


def warn_if_too_small(config: Config, machines: Sequence[Machine], console: Console) -> None:
    """Display a warning for each shortage on each machine."""
    databases = [database_name_setting(alias) for alias in replicated_aliases()]
    measured = on_each(machines, lambda machine: machine.call(measure_resources, databases))
    for node, resources in measured.items():
        for shortage in find_shortages(config, resources):
            console.warn(f"{node}: {shortage}")


def find_shortages(config: Config, resources: Resources) -> Iterator[str]:
    """Yield a message for each resource of which a machine has too little."""
    size = MachineSize(resources["memory_bytes"], resources["cores"])
    memory = size.memory_bytes // MIB
    if memory < (needed := _needed_memory(config, size)):
        advice = "Use a larger machine."
        smallest = replace(config, workers=1, celery_concurrency=1)
        if not config.web and memory >= _needed_memory(smallest, size):
            advice += " Alternatively, lower DEPLOY['WORKERS'] and DEPLOY['CELERY_CONCURRENCY']."
        yield (
            f"This machine has {memory:,} MiB of memory, but the site needs about {needed:,} MiB "
            f"during a deploy. Linux may kill some of its processes. {advice}"
        )
    for disk in resources["disks"]:
        needed = bytes_to_keep_free(disk["largest_database_bytes"]) // MIB
        if disk["has_releases"]:
            needed += RELEASE_SPACE
        if (free := disk["free_bytes"] // MIB) < needed:
            yield (
                f"The disk that contains {disk['path']} has {free:,} MiB free, but deploys, "
                f"backups and restores need about {needed:,} MiB. Free some space, or enlarge the "
                "disk."
            )


def _needed_memory(config: Config, size: MachineSize) -> int:
    services = ["raftnode", "web", "alerts", *config.processes]
    workers = config.workers
    forked = size.web_workers(config.max_auto_workers) if workers == AUTO else int(workers)
    if config.celery or getattr(settings, "CELERY_BROKER_URL", ""):
        services.append("celery")
        forked += _task_processes(config, size)
        if apps.is_installed("raftdjango.celery"):
            services.append("beat")
    return BASE_MEMORY + SERVICE_MEMORY * len(services) + FORKED_PROCESS_MEMORY * forked


def _task_processes(config: Config, size: MachineSize) -> int:
    for count in (config.celery_concurrency, getattr(settings, "CELERY_WORKER_CONCURRENCY", None)):
        if isinstance(count, int) and count:
            return count
    return size.task_processes(config.max_auto_workers)
