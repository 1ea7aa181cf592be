"""`dumpdata` and `loaddata` reject a database that contains only uploaded files."""

from __future__ import annotations

import pytest
from django.core.management import CommandError, call_command

from raftdjango.conf import STORAGE_BACKEND


class OnlyMessagesRouter:
    """Like `ReplicatedRouter`, this allows the channel layer's table in every database."""

    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return db == "default" or model_name == "channelmessage"


@pytest.mark.django_db(databases=["default", "other"])
def test_the_channel_layers_table_does_not_count_as_project_data(settings):
    storage = {"BACKEND": STORAGE_BACKEND, "OPTIONS": {"database": "other"}}
    settings.STORAGES = settings.STORAGES | {"default": storage}
    settings.DATABASE_ROUTERS = [OnlyMessagesRouter()]
    with pytest.raises(CommandError, match="contains only uploaded files"):
        call_command("dumpdata", database="other")
