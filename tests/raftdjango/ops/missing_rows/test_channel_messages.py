"""`restore --missing-rows` never restores the channel layer's messages."""

import pytest

from raftdjango.models import ChannelMessage
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.missing_rows.store_database import Backup, m, uses_store

__all__ = ["m"]

pytestmark = [pytest.mark.extended, uses_store]


@pytest.mark.parametrize("name", ["RAFT_channel_message", "raftdjango.ChannelMessage"])
def test_the_message_table_is_rejected(tmp_path, name):
    ChannelMessage.objects.create(kind=ChannelMessage.Kind.QUEUED, sent_ms=0, expires_ms=0)
    backup = Backup(tmp_path)
    ChannelMessage.objects.all().delete()
    with pytest.raises(OperationAborted, match="belongs to the channel layer"):
        backup.restore("store.Order", name)
    backup.restore("store.Order")
    assert not ChannelMessage.objects.exists()
