"""The benchmarks' settings, with the application whose migrations are measured."""

from benchmarks.project.settings import *  # noqa: F403

INSTALLED_APPS += ["benchmarks.migrating"]  # noqa: F405
