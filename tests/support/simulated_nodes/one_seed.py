"""Runs one seed in a process of the pool."""

from __future__ import annotations

import logging
import os
from collections import Counter


def run_one(seed: int, *, log: bool, accidents: bool = False) -> tuple[str, Counter[str]]:
    """Return the seed's failure message, or "", and its coverage counts."""
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    import django

    django.setup()
    from tests.support.simulated_nodes.accidents import Accidents
    from tests.support.simulated_nodes.world import Failed, World, quiet

    if log:
        logging.basicConfig(level=logging.DEBUG, format="%(message)s")
        logging.getLogger("raftdjango").setLevel(logging.DEBUG)
    else:
        quiet()
    world = Accidents(seed) if accidents else World(seed)
    try:
        world.run()
    except Failed as failed:
        return f"{failed}\n  {world.plan}", world.coverage
    return "", world.coverage
