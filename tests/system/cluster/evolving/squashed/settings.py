"""The settings of the release whose migrations are squashed."""

from tests.system.cluster.evolving.settings import *  # noqa: F403

MIGRATION_MODULES = {"evolving": "tests.system.cluster.evolving.squashed.migrations"}
