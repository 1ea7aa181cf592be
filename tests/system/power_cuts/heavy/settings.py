"""The settings of a `HeavySite`. Unless it has its full size, a megabyte counts as a large write."""

from __future__ import annotations

import os
import sys
from unittest import mock

from tests.system.power_cuts.heavy.spills import SMALL_CACHE_KIB, observe_applier
from tests.system.power_cuts.settings import *  # noqa: F403
from tests.system.power_cuts.settings import DATABASES, INSTALLED_APPS

INSTALLED_APPS += ["tests.system.power_cuts.heavy"]
SCRIPTS = "tests.system.power_cuts.heavy.scripts"

_is_small = not os.environ["FULL_SIZE"]
if "raftnode" in sys.argv:
    observe_applier(shrinks_cache=_is_small)
elif _is_small:
    for _database in DATABASES.values():
        _database["OPTIONS"] = {"init_command": f"PRAGMA cache_size = -{SMALL_CACHE_KIB}"}
    mock.patch(
        "raftdjango.backends.sqlite3.local_transaction.ALLOW_SPILL_SQL",
        f"PRAGMA main.cache_spill = -{SMALL_CACHE_KIB}",
    ).start()
    mock.patch("raftdjango.backends.sqlite3.large_inserts.CHUNK_ROWS", 200).start()
    mock.patch("raftdjango.backends.sqlite3.backfills.ROWS_MIN", 200).start()
