from typing import Any

from django.db import migrations, models

from raftdjango.conf import replicated_aliases
from raftdjango.shards.databases import KEYS_ALIAS


class AddIndexEverywhere(migrations.AddIndex):
    """Adds the index in each database in which the previous migration has created the table."""

    def allow_migrate_model(self, connection_alias: Any, model: Any) -> bool:
        if connection_alias in replicated_aliases() and connection_alias != KEYS_ALIAS:
            return True
        return super().allow_migrate_model(connection_alias, model)


class Migration(migrations.Migration):

    dependencies = [
        ('raftdjango_celery', '0002_broker'),
    ]

    operations = [
        AddIndexEverywhere(
            model_name='queuedtask',
            index=models.Index(fields=['task_id'], name='raft_queued_task_id'),
        ),
        AddIndexEverywhere(
            model_name='queuedtask',
            index=models.Index(fields=['task', 'state', 'queue', 'due_at'], name='raft_queued_task_name'),
        ),
        migrations.AlterField(
            model_name='queuedtask',
            name='state',
            field=models.SmallIntegerField(choices=[(0, 'scheduled'), (1, 'ready'), (2, 'prefetched'), (3, 'running'), (4, 'starting'), (5, 'dead-lettered')], default=1, verbose_name='state'),
        ),
    ]
