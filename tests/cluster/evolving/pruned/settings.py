"""The settings of the release whose replaced migrations are deleted."""

from tests.cluster.evolving.settings import *  # noqa: F403

MIGRATION_MODULES = {"evolving": "tests.cluster.evolving.pruned.migrations"}
