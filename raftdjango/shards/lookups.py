"""Lookups that reject objects from another shard in filters such as `filter(order=order)`.

When Django builds a lookup, it replaces each model instance with its key. However, the query's
database is not known until the lookup is compiled. These lookups therefore record each instance's
shard up front and check the shard at compile time.
"""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.db.models.fields.related_lookups import RelatedExact, RelatedIn

from raftdjango.backends.sqlite3.shard_limits import check_same_shard, shards_of_objects
from raftdjango.shards.databases import is_sharded


class _SameShardMixin:
    _labels_by_shard: dict[str, str]
    """Maps the shard of each instance in the lookup to a model label for the error message."""

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        check_same_shard(self._labels_by_shard, connection.alias)
        return super().as_sql(compiler, connection)  # type: ignore[misc]


class ShardExact(_SameShardMixin, RelatedExact):
    def get_prep_lookup(self) -> Any:
        self._labels_by_shard = shards_of_objects([self.rhs])
        return super().get_prep_lookup()


class ShardIn(_SameShardMixin, RelatedIn):
    def get_prep_lookup(self) -> Any:
        self._labels_by_shard = {}
        if self.rhs_is_direct_value():
            self.rhs = list(self.rhs)
            self._labels_by_shard = shards_of_objects(self.rhs)
        return super().get_prep_lookup()


def register_lookups() -> None:
    """Register the lookups for forward and reverse relations of all sharded models."""
    for model in filter(is_sharded, apps.get_models(include_auto_created=True)):
        for field in model._meta.local_fields:
            if field.get_lookup("exact") is RelatedExact:
                field.register_lookup(ShardExact)
            if field.get_lookup("in") is RelatedIn:
                field.register_lookup(ShardIn)
