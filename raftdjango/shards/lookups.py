"""Makes `filter(order=order)` refuse an object of another shard.

Django keeps only the object's key when it builds a lookup, and knows the database only when it
compiles one. These lookups remember the shard in between.
"""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.db.models.fields.related_lookups import RelatedExact, RelatedIn

from raftdjango.backends.sqlite3.shard_limits import check_same_shard, shards_of_objects
from raftdjango.shards.databases import is_sharded


class _InOneShard:
    _homes: dict[str, str]

    def as_sql(self, compiler: Any, connection: Any) -> Any:
        check_same_shard(self._homes, connection.alias)
        return super().as_sql(compiler, connection)  # type: ignore[misc]


class ShardExact(_InOneShard, RelatedExact):
    def get_prep_lookup(self) -> Any:
        self._homes = shards_of_objects([self.rhs])
        return super().get_prep_lookup()


class ShardIn(_InOneShard, RelatedIn):
    def get_prep_lookup(self) -> Any:
        self._homes = {}
        if self.rhs_is_direct_value():
            self.rhs = list(self.rhs)
            self._homes = shards_of_objects(self.rhs)
        return super().get_prep_lookup()


def register_lookups() -> None:
    """Give these lookups to the relations of sharded models. They serve both directions."""
    for model in filter(is_sharded, apps.get_models(include_auto_created=True)):
        for field in model._meta.local_fields:
            if field.get_lookup("exact") is RelatedExact:
                field.register_lookup(ShardExact)
            if field.get_lookup("in") is RelatedIn:
                field.register_lookup(ShardIn)
