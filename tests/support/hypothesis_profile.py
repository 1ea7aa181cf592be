"""The Hypothesis settings for all tests."""

import hypothesis
import pytest


def load() -> None:
    """Turn off the deadline, so that no test fails for being slow."""
    hypothesis.settings.register_profile(
        "raftdjango",
        deadline=None,
        derandomize=False,  # The test run's seed determines the examples, even in CI.
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("raftdjango")


def sweep_examples(count: int, *, quick: int) -> pytest.MarkDecorator:
    """Parametrize `max_examples` with `quick` for CI, and with `count` for `make test-slow`."""
    return pytest.mark.parametrize(
        "max_examples", [quick, pytest.param(count, marks=pytest.mark.slow)]
    )
