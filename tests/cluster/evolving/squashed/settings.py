"""The settings of the release whose migrations are squashed."""

from tests.cluster.evolving.settings import *  # noqa: F403

MIGRATION_MODULES = {"evolving": "tests.cluster.evolving.squashed.migrations"}
