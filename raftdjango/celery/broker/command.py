"""The `celery queues` command, a plugin for Celery's command line.

Celery imports its plugins before running any command. As a side effect, the `raftdjango://` scheme
is registered for `celery inspect`, `celery purge` and Flower, which never load Django's apps.
Because this module is imported so early, it must not import models until Django has been set up.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import click
from django.db import Error, connections

from raftdjango.celery.broker import PREFIX
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from celery import Celery
    from django.db.models import QuerySet

    from raftdjango.celery.models import QueuedTask


@click.command()
@click.option("--queue", metavar="NAME", help="Select only the tasks in this queue.")
@click.option("--task", metavar="NAME", help="Select only the tasks with this name.")
@click.option("--id", "task_id", metavar="ID", help="Select only the task with this ID.")
@click.option("--list", "lists", is_flag=True, help="List the selected tasks, one per line.")
@click.option("--cancel", is_flag=True, help="Cancel the selected tasks that have not started.")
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
    """Show or cancel the tasks waiting in each queue."""
    app = context.obj.app
    if not str(app.conf.broker_read_url).startswith(PREFIX):
        raise click.ClickException(
            f"This command works only with {PREFIX} broker URLs. Specify your Celery app with -A."
        )
    filters = _build_filters(queue=queue, task=task, task_id=task_id)
    if cancel and not filters:
        raise click.UsageError("Select the tasks to cancel with --id, --task or --queue.")
    with app.connection_for_read() as connection:
        using = connection.default_channel.using  # Loading the transport also sets up Django.

    from raftdjango.ops.health.queues import queued_tasks

    rows = queued_tasks(using).filter(**filters)
    try:
        if cancel:
            _cancel(app, rows, confirm=not yes)
        elif lists:
            _print_tasks(rows)
        else:
            _print_counts(rows, extra_queues=[] if filters else list(app.amqp.queues))
    except Error as error:
        raise click.ClickException(
            f"Could not access the broker database {using!r}: {error}"
        ) from error


def _build_filters(**options: str | None) -> dict[str, str]:
    return {name: value for name, value in options.items() if value is not None}


def _print_counts(rows: QuerySet[QueuedTask], extra_queues: list[str]) -> None:
    """Print the number of waiting tasks in each queue, with a breakdown by task name.

    The queues in `extra_queues` are listed even if they are empty.
    """
    from raftdjango.ops.health.queues import count_tasks
    from raftdjango.ops.text.escaping import escape_unprintable

    tasks_by_queue = count_tasks(rows)
    for name in sorted({*tasks_by_queue, *extra_queues}):
        tasks = tasks_by_queue.get(name, [])
        click.echo(
            f"{escape_unprintable(name)}: {sum(task.depth + task.scheduled for task in tasks)}"
        )
        for task in tasks:
            age = f" (longest wait: {format_duration(task.age_s)})" if task.depth else ""
            click.echo(
                f"  {escape_unprintable(task.name) or '(no name)'}: {task.depth} due{age}, "
                f"{task.scheduled} scheduled, {task.running} running, "
                f"{task.dead_lettered} dead-lettered"
            )


def _print_tasks(rows: QuerySet[QueuedTask]) -> None:
    """Print each task's id, name, queue, state and due time, separated by tabs."""
    from raftdjango.ops.text.escaping import escape_unprintable

    ordered_rows = rows.defer("payload").order_by("state", "queue", "due_at", "pk")
    for row in ordered_rows.iterator():
        due_at = row.due_at.isoformat(timespec="seconds")
        cells = [row.task_id, row.task, row.queue, row.get_state_display(), due_at]
        click.echo("\t".join(map(escape_unprintable, cells)))


def _cancel(app: Celery, rows: QuerySet[QueuedTask], *, confirm: bool) -> None:
    from raftdjango.backends.sqlite3.replication import replication_of
    from raftdjango.celery.broker import cancelling

    # Catch up first, in case the task was just sent from another machine.
    replication_of(connections[rows.db]).refresh()
    if not cancelling.cancellable(rows).exists():
        raise click.ClickException(
            "Nothing was cancelled because no waiting task matches the given options. Use --list "
            "to see the tasks."
        )
    if confirm:
        _print_counts(rows, extra_queues=[])
        click.confirm("Cancel these tasks? Running tasks will not be affected.", abort=True)
    # Import the project's modules to register its tasks and signal receivers. Ignore errors so
    # that the operator can still cancel tasks when the project's code is broken.
    with suppress(Exception):
        app.loader.import_default_modules()
    click.echo(f"Tasks cancelled: {cancelling.cancel(app, rows)}")
    if remaining_count := rows.count():
        click.echo(
            "Tasks not cancelled (already started, or queued after the selection was made): "
            f"{remaining_count}"
        )
