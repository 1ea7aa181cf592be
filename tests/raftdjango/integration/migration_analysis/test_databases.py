from unittest import mock

import pytest
from django.db import connection

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.integration.migration_analysis.databases import catch_up


def test_only_a_database_in_service_is_read_consistently(transactional_db):
    connection.ensure_connection()
    client = type(connection.replication.client)
    with mock.patch.object(client, "refresh", side_effect=ClusterUnavailable("No majority.")):
        with pytest.raises(ClusterUnavailable):
            catch_up("default", served_groups=None)
        catch_up("default", served_groups=[])
        with mock.patch.object(client, "status", return_value={"being_added": True}):
            catch_up("default", served_groups=None)
