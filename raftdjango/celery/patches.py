"""The table of all Celery patches and Celery internals that raftdjango relies on.

This is the Celery counterpart of `raftdjango/integration/patches/table.py`. Names use the same
notation, except that they include the top-level package. `checks.py` reports missing names,
docs/ref/django.md documents the patches, and tests/raftdjango/celery/test_patches.py verifies that
this table and the documentation match the code.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, Any, ClassVar

import celery
from celery import bootsteps
from celery.signals import worker_init
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from raftdjango.celery import on_commit
from raftdjango.celery.blocked_results import reject_blocked_joins, reject_blocked_waits
from raftdjango.celery.broker import SCHEME, broker_alias, sending
from raftdjango.conf import followed_alias, replicated_aliases
from raftdjango.integration.patches.table import Feature
from raftdjango.shards.databases import all_shards

if TYPE_CHECKING:
    from collections.abc import Callable

NEWEST_TESTED = (5, 7)
"""The newest Celery release series that raftdjango has been tested with."""
UPGRADE_HINT = (
    "Upgrade raftdjango, or install a tested version of Celery: "
    f'pip install "celery~={NEWEST_TESTED[0]}.{NEWEST_TESTED[1]}.0"'
)


def allow_reuse(close_database: Callable[..., None]) -> Callable[..., None]:
    """Wrap `DjangoWorkerFixup.close_database()` so that a later task can reuse the connections.

    Celery closes Django's connections before and after each task. Without reuse, a task would have
    to open every replicated database and parse its schema before it could start.
    """

    @wraps(close_database)
    def close(*args: Any, **kwargs: Any) -> None:
        aliases = replicated_aliases()
        with ExitStack() as stack:
            for connection in connections.all(initialized_only=True):
                if followed_alias(connection.alias) in aliases:
                    stack.enter_context(connection.between_requests())  # type: ignore[attr-defined]
            close_database(*args, **kwargs)

    return close


@dataclass(frozen=True, eq=False)
class CeleryFeature(Feature):
    """A raftdjango feature that depends on the internals of Celery or a related library."""

    prefix: ClassVar[str] = ""
    workers_only: bool = False
    """Whether to apply the patches only in workers.

    This avoids importing Celery's worker modules in other processes.
    """

    def describe_missing_internals(self) -> str:
        """Return a sentence explaining which missing Celery internals disable this feature."""
        names = ", ".join(
            name.replace(":", ".").replace("#", "'s ") for name in self.missing_names()
        )
        return (
            f"raftdjango cannot {self.title}, because the installed version of Celery does not "
            f"provide {names}."
        )


def _prefixed(prefix: str, *names: str) -> tuple[str, ...]:
    return tuple(prefix + name for name in names)


def _uses_raftdjango_broker() -> bool:
    return broker_alias() is not None


def _has_beat() -> bool:
    return apps.is_installed("django_celery_beat")


def _with_raftdjango_transport(transports: set[str]) -> set[str]:
    return {*transports, SCHEME}


FEATURES = (
    CeleryFeature(
        "act as Celery's broker",
        uses=(
            # Written in full because the test of Django's table would mistake the bare method
            # name for a private name of Django.
            "kombu.transport.virtual.base:Channel._get",
            *_prefixed(
                "kombu.transport.virtual.base:Channel.",
                "_inplace_augment_message",
                "_lookup",
                "_purge",
                "_put",
                "_size",
            ),
            *_prefixed(
                "kombu.transport.virtual.base#",
                "_callbacks",
                "_delivered",
                "_queue_bind",
                "_tag_to_queue",
                "queue_index",
            ),
        ),
        condition=_uses_raftdjango_broker,
        protects_data=True,
    ),
    CeleryFeature(
        "record the start and the outcome of each task",
        uses=(
            *_prefixed(
                "celery.worker.state:",
                "active_requests",
                "requests",
                "reserved_requests",
                "revoked",
                "task_ready",
                "should_stop",
                "should_terminate",
            ),
            *_prefixed("celery.concurrency.base:BasePool.", "is_green", "num_processes"),
            "celery.concurrency.base#limit",
            "celery.concurrency.thread#f",
            *_prefixed("celery.concurrency.asynpool#", "_payload", "_write_to"),
            "celery.worker.worker:WorkController.exitcode",
        ),
        instance_patches=(
            "celery.worker.consumer.consumer#on_task_request",
            *_prefixed(
                "celery.worker.request:Request.",
                "acknowledge",
                "execute_using_pool",
                "on_failure",
                "on_success",
            ),
        ),
        condition=_uses_raftdjango_broker,
        protects_data=True,
    ),
    CeleryFeature(
        "preserve messages that a worker cannot decode",
        instance_patches=("celery.worker.consumer.consumer:Consumer.on_decode_error",),
        condition=_uses_raftdjango_broker,
        protects_data=True,
    ),
    CeleryFeature(
        "acknowledge a task that starts while its worker is shutting down",
        instance_patches=("celery.concurrency.base:BasePool.flush",),
        condition=_uses_raftdjango_broker,
        protects_data=True,
    ),
    CeleryFeature(
        "send a chord's callback if a process dies just after storing a task's result",
        instance_patches=("celery.worker.request:Request._success_was_stored",),
        condition=lambda: _uses_raftdjango_broker() and celery.VERSION[:2] >= (5, 7),
    ),
    CeleryFeature(
        "queue the tasks of a group or chord atomically",
        patches={
            "celery.canvas:group.apply_async": sending.batch_group,
            "celery.canvas:chord.apply_async": sending.batch_chord,
        },
    ),
    CeleryFeature(
        "detect a wait for a result that the caller's transaction blocks",
        patches={
            "celery.backends.base:SyncBackendMixin.wait_for_pending": reject_blocked_waits,
            "celery.backends.base:SyncBackendMixin.iter_native": reject_blocked_waits,
            "celery.backends.asynchronous:AsyncBackendMixin.wait_for_pending": reject_blocked_waits,
            "celery.backends.asynchronous:AsyncBackendMixin.iter_native": reject_blocked_waits,
            "celery.result:ResultSet.join": reject_blocked_joins,
        },
    ),
    CeleryFeature(
        "keep SQLite connections open between tasks",
        patches={"celery.fixups.django:DjangoWorkerFixup.close_database": allow_reuse},
    ),
    CeleryFeature(
        "synchronize revoked tasks and logical clocks between workers",
        patches={
            "celery.worker.consumer:Gossip.compatible_transports": _with_raftdjango_transport,
            "celery.worker.consumer:Mingle.compatible_transports": _with_raftdjango_transport,
        },
        condition=_uses_raftdjango_broker,
        workers_only=True,
    ),
    CeleryFeature(
        "make `delay_on_commit()` wait for a shard's transaction",
        patches={
            "celery.contrib.django.task:DjangoTask.delay_on_commit": (
                lambda original: on_commit.delay_on_commit
            ),
            "celery.contrib.django.task:DjangoTask.apply_async_on_commit": (
                lambda original: on_commit.apply_async_on_commit
            ),
        },
        condition=lambda: bool(all_shards()),
    ),
    CeleryFeature(
        "reload the schedule of periodic tasks",
        uses=_prefixed(
            "django_celery_beat.schedulers:DatabaseScheduler.", "_last_timestamp", "_schedule"
        ),
        condition=_has_beat,
    ),
    CeleryFeature(
        "compare a periodic task with its entry in `beat_schedule`",
        uses=("django_celery_beat.schedulers:ModelEntry._unpack_fields",),
        condition=_has_beat,
    ),
    CeleryFeature(
        "read the schedule on standby without changing it",
        uses=("django_celery_beat.schedulers:ModelEntry._disable",),
        condition=_has_beat,
    ),
)

patched: set[CeleryFeature] = set()
"""Features whose patches have been applied in this process."""


def patch_celery() -> None:
    """Apply the patches that are needed in every application process."""
    for feature in FEATURES:
        if feature.patches and not feature.workers_only and feature.is_needed():
            _patch_once(feature)


def _patch_once(feature: CeleryFeature) -> None:
    if feature not in patched and not feature.missing_names():
        patched.add(feature)
        feature.apply_patches()


class RequireInternals(bootsteps.Step):  # type: ignore[misc]
    """Aborts worker startup if missing Celery internals could cause lost or duplicate tasks.

    This is a bootstep rather than a signal receiver because Celery logs and then ignores exceptions
    raised by receivers.
    """

    def __init__(self, worker: Any, **kwargs: Any) -> None:
        super().__init__(worker, **kwargs)
        for feature in FEATURES:
            if feature.protects_data and feature.missing_names():
                raise ImproperlyConfigured(f"{feature.describe_missing_internals()} {UPGRADE_HINT}")


@worker_init.connect
def patch_worker(sender: Any, **kwargs: Any) -> None:
    """Apply the patches that are needed only in workers that use the raftdjango broker."""
    if broker_alias(sender.app.conf.broker_read_url) is not None:
        sender.app.steps["worker"].add(RequireInternals)
        for feature in FEATURES:
            if feature.workers_only:
                _patch_once(feature)
