"""Each test has three nodes of its own, of which `n1` leads."""

from __future__ import annotations

import pytest

from tests.write_lock.world import Node, World


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def n1(world: World) -> Node:
    return world.nodes["n1"]


@pytest.fixture
def n2(world: World) -> Node:
    return world.nodes["n2"]


@pytest.fixture
def n3(world: World) -> Node:
    return world.nodes["n3"]
