"""System checks for the entries of `CHANNEL_LAYERS` that use raftdjango's channel layer."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import asgiref
from django.conf import settings
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured
from django.db import router
from django.utils.module_loading import import_string

from raftdjango.conf import how_to_add_database, replicated_aliases
from raftdjango.integration.checks.messages import error
from raftdjango.models import ChannelMessage

if TYPE_CHECKING:
    from django.core.checks import CheckMessage

BACKEND = "raftdjango.channels.ChannelLayer"


@register(Tags.compatibility)
def check_channel_layers(**kwargs: Any) -> list[CheckMessage]:
    """Report layers that cannot run (E076) or cannot use their database (E077)."""
    layers = getattr(settings, "CHANNEL_LAYERS", None)
    if not isinstance(layers, dict):
        return []
    messages = (
        _check_layer(f"CHANNEL_LAYERS[{alias!r}]", entry.get("CONFIG", {}))
        for alias, entry in layers.items()
        if isinstance(entry, dict) and entry.get("BACKEND") == BACKEND
    )
    return [message for message in messages if message is not None]


def _check_layer(setting: str, config: Any) -> CheckMessage | None:
    try:
        database = import_string(BACKEND)(**config).database
    except ImportError as exception:
        return error(
            "E076",
            f"{setting} requires Channels, which cannot be imported: {exception}.",
            "Run: pip install channels",
        )
    except (TypeError, ImproperlyConfigured) as exception:
        return error(
            "E076",
            f"The CONFIG of {setting} is invalid: {exception}",
            "The options are database, prefix, expiry, group_expiry, capacity and "
            "channel_capacity. Remove any others, such as the hosts of channels_redis.",
        )
    if not import_string("raftdjango.channels.layer.supports_asgiref")():
        return error(
            "E076",
            f"{setting} cannot detect transactions with asgiref {asgiref.__version__}, so it "
            "would send messages before their transaction commits.",
            "Upgrade raftdjango, or install an earlier version of asgiref.",
        )
    if database not in replicated_aliases():
        return error(
            "E077",
            f"{setting} stores its messages in database {database!r}, which is missing or not "
            "replicated.",
            how_to_add_database(database),
        )
    if not router.allow_migrate_model(database, ChannelMessage):
        return error(
            "E077",
            f"{setting} stores its messages in database {database!r}, but DATABASE_ROUTERS "
            "prevents migrate from creating the layer's table there.",
            "Choose a database that is not a shard, and make sure that allow_migrate() permits "
            "the app 'raftdjango' in that database.",
        )
    return None
