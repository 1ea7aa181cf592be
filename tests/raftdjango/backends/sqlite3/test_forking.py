"""A forked child does not touch a database whose inherited connection is unsafe to close."""

from unittest import mock

import pytest
from django.db import OperationalError, connection

from raftdjango.backends.sqlite3 import forking
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account


@pytest.mark.django_db(transaction=True)
def test_database_cannot_be_opened_beside_an_inherited_connection_with_spilled_pages():
    inherited = mock.Mock(may_have_spilled=True)
    with mock.patch.dict(forking._unclosed_connections_by_path):
        forking.close_inherited(inherited, str(connection.settings_dict["NAME"]))
        with pytest.raises(OperationalError, match="was forked"):
            elsewhere(Account.objects.count)
    inherited.close.assert_not_called()
