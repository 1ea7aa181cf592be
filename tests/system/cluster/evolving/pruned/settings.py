"""The settings of the release that has deleted the replaced migrations."""

from tests.system.cluster.evolving.settings import *  # noqa: F403

MIGRATION_MODULES = {"evolving": "tests.system.cluster.evolving.pruned.migrations"}
