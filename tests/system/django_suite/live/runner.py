"""Test runners whose test cases commit: one for any backend, and one for a node of a cluster."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from django.test.runner import DiscoverRunner

from tests.system.django_suite.live.outcomes import OUTCOMES_VARIABLE, Outcomes, RecordingResult
from tests.system.django_suite.live.worker import (
    CountingClient,
    become_worker,
    commit_in_test_cases,
    tell,
)


class CommittingRunner(DiscoverRunner):
    """A runner that records the outcome of each test."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.outcomes = RecordingResult.outcomes = Outcomes()
        commit_in_test_cases()

    def get_resultclass(self) -> type[RecordingResult]:
        return RecordingResult

    def run_suite(self, suite: Any, **kwargs: Any) -> Any:
        result = super().run_suite(suite, **kwargs)
        self.tell()
        self.outcomes.write(Path(os.environ[OUTCOMES_VARIABLE]))
        return result

    def tell(self) -> None:
        """Add further information about the run to the outcomes."""


class LiveRunner(CommittingRunner):
    """A `CommittingRunner` that uses a node's database files."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.parallel = 1
        become_worker()

    def run_suite(self, suite: Any, **kwargs: Any) -> Any:
        CountingClient.kind = "tests"
        return super().run_suite(suite, **kwargs)

    def tell(self) -> None:
        tell(self.outcomes)
