"""Helpers for creating system check messages with ids such as `raftdjango.E001`."""

from __future__ import annotations

from django.core.checks import CheckMessage, Error, Warning  # noqa: A004


def error(code: str, message: str, hint: str) -> CheckMessage:
    return Error(message, hint=hint, id=f"raftdjango.{code}")


def warning(code: str, message: str, hint: str) -> CheckMessage:
    return Warning(message, hint=hint, id=f"raftdjango.{code}")
