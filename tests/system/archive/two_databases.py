"""The test project's settings, with a second database."""

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

DATABASES["other"] = DATABASES["default"] | {
    "NAME": Path(DATABASES["default"]["NAME"]).with_name("other.sqlite3")
}
