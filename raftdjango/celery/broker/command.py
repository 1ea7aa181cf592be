"""`celery queues`, a plug-in of Celery's command line.

Celery imports its plug-ins before any command. That is how `celery inspect`, `celery purge` and
Flower come to know `raftdjango://`, although they never load Django's apps.
"""

from __future__ import annotations

import click

from raftdjango.celery.broker import PREFIX


@click.command()
@click.pass_context
def queues(context: click.Context) -> None:
    """Show how many tasks wait in each of the project's queues."""
    app = context.obj.app
    if not str(app.conf.broker_read_url).startswith(PREFIX):
        raise click.ClickException(f"This works only with {PREFIX}. Name your app with -A.")
    with app.connection_for_read() as connection:
        for name in sorted(app.amqp.queues):
            declared = connection.default_channel.queue_declare(name, passive=True)
            click.echo(f"{name}: {declared.message_count}")
