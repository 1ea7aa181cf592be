"""Fixtures for the tests of the channel layer."""

from __future__ import annotations

import asyncio

import pytest

from raftdjango.channels import ChannelLayer


@pytest.fixture
def new_layer(transactional_db):
    """Return a factory of layers. Each layer has its own state, like a separate process."""
    layers = []

    def create(**options):
        layers.append(ChannelLayer(**options))
        return layers[-1]

    yield create
    for layer in layers:
        asyncio.run(layer.close())
