"""The project's Celery app and its tasks."""

from __future__ import annotations

import time

import django
from celery import Celery
from django.conf import settings

app = Celery("sweep")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
def echo(value):
    return value


@app.task(ignore_result=True)
def report(directory: str, work_s: float = 0) -> None:
    """Add a byte to a file, so that a case can count the tasks without reading results."""
    time.sleep(work_s)
    with (settings.SWEEP_DIRECTORY / directory / "reports").open("a") as file:
        file.write(".")


@app.task(ignore_result=True)
def block(directory: str) -> None:
    """Occupy a pool process until the case creates the file `resume`."""
    report(directory)
    while not (settings.SWEEP_DIRECTORY / directory / "resume").exists():
        time.sleep(0.002)


if django.VERSION >= (6, 0):
    from django.tasks import task

    @task
    def django_echo(value):
        return value
