"""The settings of an ordinary site, with `ATOMIC_REQUESTS` and `OPTIONS` from the environment."""

from __future__ import annotations

import json
import os

from tests.support.project.settings import *  # noqa: F403

DATABASES["default"]["ATOMIC_REQUESTS"] = True  # noqa: F405
DATABASES["default"]["OPTIONS"] = json.loads(os.environ.get("DATABASE_OPTIONS", "{}"))  # noqa: F405
ROOT_URLCONF = "tests.system.cluster.ordinary"
SCRIPTS = "tests.system.cluster.ordinary"
