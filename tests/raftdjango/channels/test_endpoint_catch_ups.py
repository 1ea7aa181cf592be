"""A burst of synchronous consumers does not wait for the leader once per consumer."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from asgiref.sync import async_to_sync

from raftdjango.channels import endpoint
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.testing.cluster import InProcessClient
from tests.raftdjango.channels.support import drain, numbered


@pytest.fixture
def layer(new_layer):
    return new_layer()


@pytest.fixture
def refresh(layer, monkeypatch):
    """Count the refresh requests to the leader, and keep their results from expiring."""
    monkeypatch.setattr(endpoint, "REUSE_S", 3600)
    with mock.patch.object(InProcessClient, "refresh", return_value=0) as refresh:
        yield refresh


def connect(layer, count):
    """Create all the channels before any of them joins, as an ASGI server does in a burst."""
    channels = [asyncio.run(layer.new_channel()) for _ in range(count)]
    for channel in channels:
        for group in ("room", "everyone"):
            async_to_sync(layer.group_add)(group, channel)
    return channels


def test_a_burst_shares_one_request(layer, refresh):
    channels = connect(layer, 5)
    assert refresh.call_count == 1
    asyncio.run(layer.group_send("room", numbered(1)))
    assert asyncio.run(drain(layer, channels[-1])) == [1]


def test_a_new_connection_does_not_rely_on_an_earlier_request(layer, refresh):
    connect(layer, 1)
    connect(layer, 1)
    assert refresh.call_count == 2


def test_other_changes_make_their_own_requests(layer, refresh, monkeypatch):
    (channel,) = connect(layer, 1)
    refresh.reset_mock()
    async_to_sync(layer.group_add)("room", channel)
    async_to_sync(layer.group_discard)("room", channel)
    asyncio.run(layer.group_add("asynchronous", channel))
    monkeypatch.setattr(endpoint, "REUSE_S", 0)
    async_to_sync(layer.group_add)("later", channel)
    assert refresh.call_count == 4


def test_consumers_share_one_timeout_during_an_outage(layer, refresh, monkeypatch):
    refresh.side_effect = ClusterUnavailable
    for _ in range(3):
        (channel,) = connect(layer, 1)
        async_to_sync(layer.group_discard)("room", channel)
    assert refresh.call_count == 1
    monkeypatch.setattr(endpoint, "REUSE_S", 0)
    async_to_sync(layer.group_add)("room", channel)
    assert refresh.call_count == 2
