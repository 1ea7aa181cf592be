"""Keeps the simultaneous creation of a Wagtail image rendition or embed from causing a conflict.

Wagtail looks for a rendition, resizes the image, and then creates the row in a way that tolerates
an existing one. It stores an embed, such as the player for a video, in the same way. Its code is
therefore correct even if the first lookup is outdated, and a safe request's transaction leaves such
lookups out of its replay.

Such a page writes only on its first visit, so these writes do not make later requests take the lock
first. Otherwise, those requests would resize images and fetch embeds while they block all writers.
"""

from __future__ import annotations

import functools
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import connections, router

from raftdjango.backends.sqlite3.lookups import wrapping_queries
from raftdjango.backends.sqlite3.replication import replication_of

if TYPE_CHECKING:
    from collections.abc import Callable


def forgetting_lookups(models: list[Any]) -> ExitStack:
    """Return a context manager that leaves the block's lookups of `models` out of any replay."""
    stack = ExitStack()
    for model in models:
        connection = connections[router.db_for_write(model)]
        if not hasattr(connection, "replication"):
            continue
        source = f"{connection.ops.quote_name(model._meta.db_table)} WHERE "
        wrapper = functools.partial(_execute_and_forget, source)
        stack.enter_context(wrapping_queries(connection, wrapper))
    return stack


def tolerant_models() -> list[Any]:
    """Return the installed models whose rows Wagtail creates on a page's first visit."""
    models = []
    if apps.is_installed("wagtail.images"):
        from wagtail.images import get_image_model  # type: ignore[import-not-found]

        models.append(get_image_model().get_rendition_model())
    if apps.is_installed("wagtail.embeds"):
        from wagtail.embeds.models import Embed  # type: ignore[import-not-found]

        models.append(Embed)
    return models


def _execute_and_forget(
    source: str, execute: Callable[..., Any], sql: str, params: Any, many: Any, context: Any
) -> Any:
    """Execute a statement. Leave it and earlier queries of `source` alone out of the replay."""
    transaction = replication_of(context["connection"]).transaction
    if sql.startswith("INSERT"):
        # `get_or_create()` has restored its lookup, and may have yielded while it stored the file.
        # If the row exists by now, the unique constraint makes Django return that row.
        with transaction.state.mutex:
            transaction.state.history.forget_queries(lambda step: _is_lookup(step.sql, source), 0)
    returned = execute(sql, params, many, context)
    if _is_lookup(sql, source):
        result = getattr(context["cursor"].cursor, "recorded_result", None)
        if result is not None:
            transaction.forget_query(result)
    return returned


def _is_lookup(sql: str, source: str) -> bool:
    return sql.startswith("SELECT") and sql.partition(" FROM ")[2].startswith(source)
