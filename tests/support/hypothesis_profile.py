"""The Hypothesis settings for all tests."""

import hypothesis


def load() -> None:
    """Turn off the deadline, so that no test fails for being slow."""
    hypothesis.settings.register_profile(
        "raftdjango",
        deadline=None,
        derandomize=False,  # The test run's seed determines the examples, even in CI.
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("raftdjango")
