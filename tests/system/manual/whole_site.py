"""The settings of a site whose cache and uploads have their own databases."""

from raftdjango.settings import configure
from tests.support.project.settings import *  # noqa: F403

configure(globals(), cache=True, uploads=True)
