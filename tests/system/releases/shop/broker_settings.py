"""The settings of a node whose cluster is also Celery's broker."""

from tests.system.releases.shop.settings import *  # noqa: F403
from tests.system.releases.shop.settings import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "raftdjango.celery"]
