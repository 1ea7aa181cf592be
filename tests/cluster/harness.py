"""The former name of `tests.harness`."""

from tests.harness import *  # noqa: F403
