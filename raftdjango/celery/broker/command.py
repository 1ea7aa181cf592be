"""`celery queues`, a plug-in of Celery's command line.

Celery imports its plug-ins before any command. That is how `celery inspect`, `celery purge` and
Flower come to know `raftdjango://`, although they never load Django's apps. For the same reason,
this module imports models only after the command has set Django up.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import click
from django.db import Error, connections

from raftdjango.celery.broker import PREFIX

if TYPE_CHECKING:
    from celery import Celery
    from django.db.models import QuerySet

    from raftdjango.celery.models import QueuedTask


@click.command()
@click.option("--queue", metavar="NAME", help="Only the tasks in this queue.")
@click.option("--task", metavar="NAME", help="Only the tasks of this name.")
@click.option("--id", "task_id", metavar="ID", help="Only the task with this id.")
@click.option("--list", "lists", is_flag=True, help="Print one line for each task.")
@click.option("--cancel", is_flag=True, help="Cancel the selected tasks that have not begun.")
@click.option("--yes", is_flag=True, help="Cancel without asking for confirmation.")
@click.pass_context
def queues(
    context: click.Context,
    *,
    queue: str | None,
    task: str | None,
    task_id: str | None,
    lists: bool,
    cancel: bool,
    yes: bool,
) -> None:
    """Show the tasks that wait in each queue, or cancel some of them."""
    app = context.obj.app
    if not str(app.conf.broker_read_url).startswith(PREFIX):
        raise click.ClickException(f"This works only with {PREFIX}. Name your app with -A.")
    given = {"queue": queue, "task": task, "task_id": task_id}
    filters = {name: value for name, value in given.items() if value is not None}
    if cancel and not filters:
        raise click.UsageError("Select the tasks to cancel with --id, --task or --queue.")
    with app.connection_for_read() as connection:
        using = connection.default_channel.using  # Loading the transport sets Django up.

    from raftdjango.ops.health.queues import queued_tasks

    rows = queued_tasks(using).filter(**filters)
    try:
        if cancel:
            _cancel(app, rows, asks=not yes)
        elif lists:
            _print_tasks(rows)
        else:
            _print_counts(rows, empty_queues=[] if filters else list(app.amqp.queues))
    except Error as error:
        raise click.ClickException(f"The broker's database {using!r} failed: {error}") from error


def _print_counts(rows: QuerySet[QueuedTask], empty_queues: list[str]) -> None:
    """Print the number of waiting tasks of each queue, and below it a line for each task name."""
    from raftdjango.ops.health.queues import count_tasks, format_age
    from raftdjango.ops.text.escaping import plain

    by_queue = count_tasks(rows)
    for name in sorted({*by_queue, *empty_queues}):
        tasks = by_queue.get(name, [])
        click.echo(f"{plain(name)}: {sum(task.depth + task.scheduled for task in tasks)}")
        for task in tasks:
            age = f" (the oldest for {format_age(task.age_s)})" if task.depth else ""
            click.echo(
                f"  {plain(task.name) or '(no name)'}: {task.depth} due{age}, {task.scheduled} "
                f"scheduled, {task.running} running, {task.aside} dead-lettered"
            )


def _print_tasks(rows: QuerySet[QueuedTask]) -> None:
    """Print each task's id, name, queue, state and due time, separated by tabs."""
    from raftdjango.ops.text.escaping import plain

    ordered = rows.defer("payload").order_by("state", "queue", "due_at", "pk")
    for row in ordered.iterator():
        due_at = row.due_at.isoformat(timespec="seconds")
        cells = [row.task_id, row.task, row.queue, row.get_state_display(), due_at]
        click.echo("\t".join(map(plain, cells)))


def _cancel(app: Celery, rows: QuerySet[QueuedTask], *, asks: bool) -> None:
    from raftdjango.backends.sqlite3.replication import replication_of
    from raftdjango.celery.broker import cancelling

    replication_of(connections[rows.db]).refresh()  # Another machine may just have sent the task.
    if not cancelling.cancellable(rows).exists():
        raise click.ClickException(
            "Nothing was cancelled, because no waiting task matches. To see the tasks, use --list."
        )
    if asks:
        _print_counts(rows, empty_queues=[])
        click.confirm("Cancel these tasks, except those that are running?", abort=True)
    # This registers the project's tasks and their signal receivers. Broken code must not keep the
    # operator from cancelling its tasks.
    with suppress(Exception):
        app.loader.import_default_modules()
    click.echo(f"Tasks cancelled: {cancelling.cancel(app, rows)}")
    if remaining := rows.count():
        click.echo(f"Tasks that had already begun, or were sent meanwhile: {remaining}")
