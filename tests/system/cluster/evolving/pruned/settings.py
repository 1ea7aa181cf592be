"""The settings of the release whose replaced migrations are deleted."""

from tests.system.cluster.evolving.settings import *  # noqa: F403

MIGRATION_MODULES = {"evolving": "tests.system.cluster.evolving.pruned.migrations"}
