"""The model that maps shard keys to shards."""

from __future__ import annotations

from django.db import models

from raftdjango.formats.system_tables.internal_models import InternalModel
from raftdjango.shards.databases import KEYS_TABLE


class ShardKey(InternalModel):
    """The assignment of a shard key to a shard. Rows are never updated or deleted."""

    key = models.CharField(max_length=255, primary_key=True)
    database = models.CharField(max_length=100, db_index=True)

    class Meta:
        db_table = KEYS_TABLE
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.key} in {self.database}"
