"""The table of the outbox."""

from __future__ import annotations

from typing import ClassVar

from django.db import models
from django.utils.translation import gettext_lazy as _

from raftdjango.models import ReplicatedModel


class Message(ReplicatedModel):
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
