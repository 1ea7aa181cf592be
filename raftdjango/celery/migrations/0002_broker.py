from typing import Any

from django.db import migrations, models

from raftdjango.conf import replicated_aliases
from raftdjango.shards.databases import KEYS_ALIAS


class CreateEverywhere(migrations.CreateModel):
    """Every replicated database gets the table, so that the broker's URL needs no router."""

    def allow_migrate_model(self, connection_alias: Any, model: Any) -> bool:
        if connection_alias in replicated_aliases() and connection_alias != KEYS_ALIAS:
            return True
        return super().allow_migrate_model(connection_alias, model)


class Migration(migrations.Migration):

    dependencies = [
        ('raftdjango_celery', '0001_outbox'),
    ]

    operations = [
        CreateEverywhere(
            name='Notice',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('exchange', models.TextField()),
                ('routing_key', models.TextField()),
                ('expires_ms', models.BigIntegerField(db_index=True)),
                ('payload', models.TextField()),
            ],
            options={
                'db_table': 'raft_notice',
                'default_permissions': (),
            },
        ),
        CreateEverywhere(
            name='WorkerLease',
            fields=[
                ('holder', models.TextField(primary_key=True, serialize=False)),
                ('renewals', models.BigIntegerField(default=0)),
                ('missed', models.SmallIntegerField(default=0)),
            ],
            options={
                'db_table': 'raft_worker_lease',
                'default_permissions': (),
            },
        ),
        CreateEverywhere(
            name='QueuedTask',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('queue', models.TextField(verbose_name='queue')),
                ('state', models.SmallIntegerField(choices=[(0, 'scheduled'), (1, 'ready'), (2, 'prefetched'), (3, 'running'), (4, 'starting'), (5, 'put aside')], default=1, verbose_name='state')),
                ('priority', models.SmallIntegerField(default=0, verbose_name='priority')),
                ('task', models.TextField(blank=True, verbose_name='task')),
                ('task_id', models.TextField(blank=True, verbose_name='task id')),
                ('due_at', models.DateTimeField(verbose_name='due at')),
                ('tag', models.TextField(verbose_name='tag')),
                ('holder', models.TextField(blank=True, verbose_name='worker')),
                ('deaths', models.SmallIntegerField(default=0, verbose_name='workers lost')),
                ('redelivered', models.BooleanField(default=False)),
                ('error', models.TextField(blank=True, verbose_name='error')),
                ('expires_ms', models.BigIntegerField(blank=True, null=True, verbose_name='expires')),
                ('payload', models.TextField(verbose_name='message')),
            ],
            options={
                'verbose_name': 'queued task',
                'verbose_name_plural': 'queued tasks',
                'db_table': 'raft_queued_task',
                'default_permissions': ('view', 'delete'),
                'indexes': [models.Index(fields=['state', 'queue', '-priority'], name='raft_queued_task_next'), models.Index(fields=['state', 'queue', 'due_at'], name='raft_queued_task_due'), models.Index(condition=models.Q(('expires_ms__isnull', False)), fields=['expires_ms'], name='raft_queued_task_expires')],
            },
        ),
    ]
