"""The settings of a `Site`. Its log is so small that a few seconds of writes cause a compaction."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from unittest import mock

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES, RAFTDJANGO, STORAGES

SCRIPTS = "tests.system.power_cuts.scripts"
WSGI_APPLICATION = "demo_site.wsgi.application"

for _alias in os.environ["EXTRA_DATABASES"].split():
    _path = Path(DATABASES["default"]["NAME"]).with_name(f"{_alias}.sqlite3")
    DATABASES[_alias] = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _path}
if "BACKUPS" in RAFTDJANGO:
    STORAGES["backups"]["OPTIONS"]["location"] = RAFTDJANGO["BACKUPS"]
if "files" in DATABASES:
    STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}

if "raftnode" in sys.argv:
    from raftcore.storage import WriteAheadLog

    WriteAheadLog.open.__kwdefaults__["segment_bytes"] = 128 << 10
    mock.patch("raftdjango.node.raft.compaction.LOG_COMPACT_BYTES", 256 << 10).start()
