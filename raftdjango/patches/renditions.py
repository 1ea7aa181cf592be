"""Keeps the simultaneous creation of a Wagtail image rendition or embed from causing a conflict.

Wagtail looks for a rendition, resizes the image, and then creates the row in a way that tolerates
an existing one. It stores an embed, such as the player for a video, in the same way. Its code is
therefore correct even if the first lookup is outdated, and a safe request's transaction leaves such
lookups out of its replay.

Taking the lock first would not help, because such a page writes only on its first visit.
"""

from __future__ import annotations

import functools
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import connections, router

from raftdjango.backends.sqlite3.lookups import wrapping_queries

if TYPE_CHECKING:
    from collections.abc import Callable


def forgetting_lookups() -> ExitStack:
    """Return a context manager that leaves the block's lookups of these rows out of any replay."""
    stack = ExitStack()
    for model in _tolerant_models():
        connection = connections[router.db_for_write(model)]
        source = f"{connection.ops.quote_name(model._meta.db_table)} WHERE "
        wrapper = functools.partial(_execute_and_forget, source)
        stack.enter_context(wrapping_queries(connection, wrapper))
    return stack


def _tolerant_models() -> list[Any]:
    models = []
    if apps.is_installed("wagtail.images"):
        from wagtail.images import get_image_model  # type: ignore[import-not-found]

        models.append(get_image_model().get_rendition_model())
    if apps.is_installed("wagtail.embeds"):
        models.append(apps.get_model("wagtailembeds", "Embed"))
    return models


def _execute_and_forget(
    source: str, execute: Callable[..., Any], sql: str, params: Any, many: Any, context: Any
) -> Any:
    """Execute a statement, and leave it out of the replay if it is a query of `source` alone."""
    returned = execute(sql, params, many, context)
    if sql.startswith("SELECT") and sql.partition(" FROM ")[2].startswith(source):
        result = getattr(context["cursor"].cursor, "recorded_result", None)
        if result is not None:
            context["connection"].replication.transaction.forget_query(result)
    return returned
