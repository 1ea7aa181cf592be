"""Helpers that create task signatures and list the queued messages."""

from __future__ import annotations

from celery import Celery

from raftdjango.celery.models import QueuedTask


def queued(using: str = "default") -> list[str]:
    return list(QueuedTask.objects.using(using).order_by("pk").values_list("task_id", flat=True))


def echo(app: Celery, name: str, **options: object):
    return app.signature("echo", task_id=name, **options)
