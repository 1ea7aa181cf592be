"""The benchmarks' settings, with the application whose migrations are measured."""

from benchmarks.project.settings import *  # noqa: F403

INSTALLED_APPS += ["benchmarks.operations.migrating"]  # noqa: F405
