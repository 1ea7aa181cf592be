"""Helpers for creating system check messages with ids such as `raftdjango.E001`."""

from __future__ import annotations

from django.core.checks import CheckMessage, Error, Warning  # noqa: A004

REPLACEMENTS = {
    "CACHES": ("cache", "raftdjango.cache.ReplicatedCache"),
    "CHANNEL_LAYERS": ("channels", "raftdjango.channels.ChannelLayer"),
    "STORAGES": ("uploads", "raftdjango.storage.ReplicatedStorage"),
}
"""For each setting: the argument of `configure()` that replaces its default, and our backend."""


def replacement_hint(setting: str, alias: str) -> str:
    """Return advice on how to move an entry of a setting such as `CACHES` into the cluster."""
    argument, backend = REPLACEMENTS[setting]
    if alias == "default":
        return configure_hint(f"{argument}=True")
    return (
        f"Replace the entry with one that uses {backend!r}. The argument {argument!r} of "
        "configure() replaces only the default entry."
    )


def configure_hint(arguments: str) -> str:
    """Return advice on how to enable a feature, also in a project that has no such call yet."""
    return (
        f"Pass {arguments} to configure(). If your settings don't call that function, end them "
        f"with: from raftdjango.settings import configure; configure(globals(), {arguments})."
    )


def error(code: str, message: str, hint: str) -> CheckMessage:
    return Error(message, hint=hint, id=f"raftdjango.{code}")


def warning(code: str, message: str, hint: str) -> CheckMessage:
    return Warning(message, hint=hint, id=f"raftdjango.{code}")
