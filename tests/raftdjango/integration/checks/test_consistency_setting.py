"""The system checks of `DEFAULT_CONSISTENCY`."""

from __future__ import annotations

from typing import Any

import pytest
from django.test import override_settings

from raftdjango.integration.checks.settings import check_settings


def found(value: Any) -> list[str]:
    with override_settings(RAFTDJANGO={"DEFAULT_CONSISTENCY": value}):
        return [f"{message.msg} {message.hint}" for message in check_settings()]


@pytest.mark.parametrize("value", ["local", "linearizable", "bounded:0.5", "bounded:30"])
def test_valid_consistency_level_is_accepted(value: str) -> None:
    assert found(value) == []


@pytest.mark.parametrize(
    "value",
    [
        "strong",
        "",
        "Local",
        "bounded",
        "bounded:",
        "bounded:x",
        "bounded:0",
        "bounded:-1",
        "bounded:nan",
        "linearizable:1",
        "at_least:5",
        0.5,
        None,
        True,
        ["local"],
    ],
)
def test_invalid_consistency_level_is_reported(value: Any) -> None:
    (message,) = found(value)
    assert "DEFAULT_CONSISTENCY" in message
    assert "'local', 'linearizable', or 'bounded:<seconds>'" in message
