"""Models for the outbox and the broker."""

from __future__ import annotations

from typing import ClassVar

from django.db import models
from django.utils.translation import gettext_lazy as _

from raftdjango.formats.system_tables.internal_models import InternalModel
from raftdjango.models import ReplicatedModel

__all__ = ["QueuedTask"]


class Message(InternalModel, ReplicatedModel):
    """A task in the outbox. The active scheduler sends the task and then deletes the row."""

    task = models.TextField(_("task"))
    task_id = models.TextField(_("task id"))
    signature = models.TextField(_("signature"))
    """The task's Celery signature, serialized with kombu's JSON encoder."""
    written_at = models.DateTimeField(_("written at"), auto_now_add=True)
    error = models.TextField(_("error"), blank=True)
    """Reason the task could not be sent. The task is not retried until this field is cleared."""

    class Meta:
        db_table = "raft_outbox"  # The prefix "raftdjango_" is reserved for system tables.
        default_permissions = ("view", "delete")
        ordering: ClassVar = ["pk"]
        verbose_name = _("task to be sent")
        verbose_name_plural = _("tasks to be sent")

    def __str__(self) -> str:
        return f"{self.task} {self.task_id}"


class QueuedTask(InternalModel, ReplicatedModel):
    """A message in a broker queue. The row is deleted when a worker acknowledges the message."""

    class State(models.IntegerChoices):
        SCHEDULED = 0, _("scheduled")
        READY = 1, _("ready")
        TAKEN = 2, _("prefetched")
        RUNNING = 3, _("running")
        STARTING = 4, _("starting")
        """The task doesn't use `acks_late` and may have started, so it must not be redelivered."""
        ASIDE = 5, _("dead-lettered")

    queue = models.TextField(_("queue"))
    state = models.SmallIntegerField(_("state"), choices=State, default=State.READY)
    priority = models.SmallIntegerField(_("priority"), default=0)
    task = models.TextField(_("task"), blank=True)
    task_id = models.TextField(_("task id"), blank=True)
    due_at = models.DateTimeField(_("due at"))
    """The task's ETA, or the time at which the task was sent if it has no ETA."""
    tag = models.TextField(_("tag"))
    """Random identifier of the message. Unlike primary keys, tags aren't reused after a restore."""
    holder = models.TextField(_("worker"), blank=True)
    """Name of the worker that has fetched the message. This matches `WorkerLease.holder`."""
    deaths = models.SmallIntegerField(_("workers lost"), default=0)
    """Number of times a worker process has died while running the task."""
    redelivered = models.BooleanField(default=False)
    """Whether the message was delivered before. Tasks can read this from `delivery_info`."""
    error = models.TextField(_("error"), blank=True)
    """Reason the task was dead-lettered.

    For a suspected poison message that is still queued, this is `queues.PREFETCHED_AT_DEATH`.
    """
    expires_ms = models.BigIntegerField(_("expires"), null=True, blank=True)
    """Cluster time at which an unread `rpc://` result is deleted. Always null for tasks."""
    payload = models.TextField(_("message"))
    """The complete message, serialized with kombu's JSON encoder."""

    class Meta:
        db_table = "raft_queued_task"
        default_permissions = ("view", "delete")
        indexes: ClassVar = [
            models.Index(fields=["state", "queue", "-priority"], name="raft_queued_task_next"),
            models.Index(fields=["state", "queue", "due_at"], name="raft_queued_task_due"),
            models.Index(fields=["task_id"], name="raft_queued_task_id"),
            models.Index(fields=["task", "state", "queue", "due_at"], name="raft_queued_task_name"),
            models.Index(
                fields=["expires_ms"],
                condition=models.Q(expires_ms__isnull=False),
                name="raft_queued_task_expires",
            ),
        ]
        verbose_name = _("queued task")
        verbose_name_plural = _("queued tasks")

    def __str__(self) -> str:
        return f"{self.task} {self.task_id}"


class WorkerLease(InternalModel, ReplicatedModel):
    """A lease that a worker renews for as long as it holds messages. See `broker/leases.py`."""

    holder = models.TextField(primary_key=True)
    renewals = models.BigIntegerField(default=0)
    missed = models.SmallIntegerField(default=0)
    """Number of consecutive renewals that were missed, as observed by other workers."""

    class Meta:
        db_table = "raft_worker_lease"
        default_permissions = ()

    def __str__(self) -> str:
        return self.holder


class Notice(InternalModel, ReplicatedModel):
    """A broadcast message for all current listeners, such as a worker command or an event."""

    exchange = models.TextField()
    routing_key = models.TextField()
    expires_ms = models.BigIntegerField(db_index=True)
    """Cluster time after which the row may be deleted."""
    payload = models.TextField()

    class Meta:
        db_table = "raft_notice"
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.exchange} {self.routing_key}"
