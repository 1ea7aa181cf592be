"""Runs one seed in the current process."""

from __future__ import annotations

import gc
import logging
import os
from collections import Counter

Result = tuple[str, Counter[str]]
"""A seed's failure message, or "", and its coverage counts."""
GC_THRESHOLD = 10_000
"""Allocations between garbage collections."""


def run_one(seed: int, *, log: bool, accidents: bool = False) -> Result:
    """Set up the process for simulations, and run one seed."""
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
    import django

    django.setup()
    from tests.support.simulated_nodes.accidents import Accidents
    from tests.support.simulated_nodes.world import Failed, World, quiet

    if not gc.get_freeze_count():
        gc.freeze()  # The imported modules stay alive, so collections need not scan them.
    gc.set_threshold(GC_THRESHOLD)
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
