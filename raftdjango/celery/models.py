"""The tables of the outbox and of the broker."""

from __future__ import annotations

from typing import ClassVar

from django.db import models
from django.utils.translation import gettext_lazy as _

from raftdjango.models import ReplicatedModel
from raftdjango.system_tables.internal_models import InternalModel

__all__ = ["QueuedTask"]


class Message(InternalModel, ReplicatedModel):
    """A committed task that the active scheduler has to send and then delete."""

    task = models.TextField(_("task"))
    task_id = models.TextField(_("task id"))
    signature = models.TextField(_("signature"))
    """The task's Celery signature, in kombu's JSON."""
    written_at = models.DateTimeField(_("written at"), auto_now_add=True)
    error = models.TextField(_("error"), blank=True)
    """Why the task cannot be sent. It is not tried again until the admin's action clears this."""

    class Meta:
        db_table = "raft_outbox"  # The prefix "raftdjango_" is for system tables.
        default_permissions = ("view", "delete")
        ordering: ClassVar = ["pk"]
        verbose_name = _("task to be sent")
        verbose_name_plural = _("tasks to be sent")

    def __str__(self) -> str:
        return f"{self.task} {self.task_id}"


class QueuedTask(InternalModel, ReplicatedModel):
    """A message in a queue of the broker, until a worker acknowledges it."""

    class State(models.IntegerChoices):
        SCHEDULED = 0, _("scheduled")
        READY = 1, _("ready")
        TAKEN = 2, _("prefetched")
        RUNNING = 3, _("running")
        STARTING = 4, _("starting")
        """A task without `acks_late`, which may have begun and so must not be delivered again."""
        ASIDE = 5, _("dead-lettered")

    queue = models.TextField(_("queue"))
    state = models.SmallIntegerField(_("state"), choices=State, default=State.READY)
    priority = models.SmallIntegerField(_("priority"), default=0)
    task = models.TextField(_("task"), blank=True)
    task_id = models.TextField(_("task id"), blank=True)
    due_at = models.DateTimeField(_("due at"))
    """The task's ETA, or else the time at which it was sent."""
    tag = models.TextField(_("tag"))
    """A random name. After a restore, the primary key may be that of another message."""
    holder = models.TextField(_("worker"), blank=True)
    """The name of the `WorkerLease` under which a worker has taken the message."""
    deaths = models.SmallIntegerField(_("workers lost"), default=0)
    """How often the process that ran the task has died."""
    redelivered = models.BooleanField(default=False)
    """Whether a worker has had the message before. Tasks find this in their `delivery_info`."""
    error = models.TextField(_("error"), blank=True)
    """Why the task was dead-lettered. A waiting task may have `queues.PREFETCHED_AT_DEATH`."""
    expires_ms = models.BigIntegerField(_("expires"), null=True, blank=True)
    """The cluster time at which a result of `rpc://` is deleted unread. Tasks have none."""
    payload = models.TextField(_("message"))
    """The whole message, in kombu's JSON."""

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
    """Shows that a worker which holds messages is alive. See `broker/leases.py`."""

    holder = models.TextField(primary_key=True)
    renewals = models.BigIntegerField(default=0)
    missed = models.SmallIntegerField(default=0)
    """How many renewals in a row other workers have waited for in vain."""

    class Meta:
        db_table = "raft_worker_lease"
        default_permissions = ()

    def __str__(self) -> str:
        return self.holder


class Notice(InternalModel, ReplicatedModel):
    """A message for whoever listens now, such as a command to all workers, or an event."""

    exchange = models.TextField()
    routing_key = models.TextField()
    expires_ms = models.BigIntegerField(db_index=True)
    """The cluster time from which the row may be deleted."""
    payload = models.TextField()

    class Meta:
        db_table = "raft_notice"
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.exchange} {self.routing_key}"
