"""The cluster tests' settings plus this app. The page cache and the log have their real sizes."""

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import INSTALLED_APPS

INSTALLED_APPS += ["tests.system.power_cuts.heavy"]
SCRIPTS = "tests.system.power_cuts.heavy.scripts"
