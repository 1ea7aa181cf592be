"""Builds the messages of system checks, with ids such as `raftdjango.E001`."""

from __future__ import annotations

from django.core.checks import CheckMessage, Error, Warning  # noqa: A004


def error(number: str, message: str, hint: str) -> CheckMessage:
    return Error(message, hint=hint, id=f"raftdjango.{number}")


def warning(number: str, message: str, hint: str) -> CheckMessage:
    return Warning(message, hint=hint, id=f"raftdjango.{number}")
