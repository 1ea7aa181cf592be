"""Worker scripts that schedule and send tasks."""

from __future__ import annotations

import time
from datetime import datetime
from typing import Any

from celery import chord, current_app
from django.core.cache import cache
from django.db import transaction
from django_celery_beat.models import CrontabSchedule, IntervalSchedule, PeriodicTask

from raftdjango.celery import send
from raftdjango.celery.models import Message, QueuedTask
from raftdjango.locks import leader_only, lock
from raftdjango.models import LockPlace
from tests.support.shop import tasks
from tests.support.shop.changing import *  # noqa: F403
from tests.system.cluster.scripts import *  # noqa: F403
from tests.system.cluster.scripts import create_item


def every(seconds: int, name: str) -> None:
    interval, _ = IntervalSchedule.objects.get_or_create(every=seconds, period="seconds")
    PeriodicTask.objects.create(
        name=name, task="tests.support.shop.tasks.tick", interval=interval, args=f'["{name}"]'
    )


def schedule(every_s: dict[str, int], begin: str) -> None:
    """Create periodic tasks that last ran at `begin`.

    A task uses an interval if its name contains "seconds", and a crontab otherwise.
    """
    for name, seconds in every_s.items():
        if "seconds" in name:
            how = {"interval": IntervalSchedule.objects.create(every=seconds, period="seconds")}
        else:
            how = {"crontab": CrontabSchedule.objects.create(minute=f"*/{seconds // 60}")}
        PeriodicTask.objects.create(
            name=name,
            task="tests.support.shop.tasks.tick",
            args=f'["{name}"]',
            last_run_at=datetime.fromisoformat(begin),
            **how,
        )


def switch_off(name: str) -> None:
    task = PeriodicTask.objects.get(name=name)
    task.enabled = False
    task.save()


def active_scheduler() -> str:
    """Return the active scheduler as `node (process id)`, or "" if there is none."""
    place = LockPlace.objects.filter(lock="celery beat").order_by("token").first()
    return place.holder if place else ""


def send_in_block(name: str, fail: bool = False) -> str:
    try:
        with transaction.atomic():
            create_item(name)
            result = send(tasks.tick.s(name))
            if fail:
                raise ZeroDivisionError
    except ZeroDivisionError:
        pass
    return str(result.id)


def send_slow(name: str, seconds: float) -> None:
    send(tasks.slow.s(name, seconds))


def outbox() -> list[str]:
    return [f"{message}: {message.error}" for message in Message.objects.all()]


def delay_on_commit(name: str) -> None:
    with transaction.atomic():
        create_item(name)
        tasks.tick.delay_on_commit(name)


def create_and_look(prefix: str, count: int) -> None:
    for number in range(count):
        name = f"{prefix}-{number}"
        create_item(name)
        tasks.look.delay(name)


def line(name: str) -> int:
    return LockPlace.objects.filter(lock=name).count()


def with_lock(name: str, lease: float, seconds: float) -> int:
    with lock(name, lease=lease) as held:
        tasks.note("lock", token=held.token)
        time.sleep(seconds)
        return held.token


@leader_only
def on_the_leader() -> str:
    return "ran"


def chords(count: int, size: int) -> None:
    for number in range(count):
        chord(tasks.add.s(n, 1) for n in range(size))(tasks.collect.s(str(number)))


def cached(key: str, value: Any = None) -> Any:
    if value is not None:
        cache.set(key, value)
    return cache.get(key)


def delay(task: str, arguments: list[Any], options: dict[str, Any]) -> str:
    return str(getattr(tasks, task).apply_async(arguments, **options).id)


def send_task(name: str, arguments: list[Any], queue: str) -> None:
    current_app.send_task(name, arguments, queue=queue)


def queued() -> list[list[str]]:
    return [[row.get_state_display(), row.error] for row in QueuedTask.objects.order_by("pk")]


def control(command: str, *arguments: Any) -> Any:
    """Send a command to the workers, and wait for three replies."""
    return getattr(current_app.control, command)(*arguments, reply=True, limit=3, timeout=60)


def fail_loop(worker: str) -> None:
    current_app.control.broadcast("fail_loop", destination=[worker])


def next_event(kind: str) -> str:
    found: list[str] = []
    with current_app.connection() as connection:
        handlers = {kind: lambda event: found.append(event["hostname"])}
        for _ in current_app.events.Receiver(connection, handlers).consume(wakeup=False):
            if found:
                break
    return found[0]


def delete_queued() -> None:
    QueuedTask.objects.all().delete()
