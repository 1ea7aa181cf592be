"""System checks for aliases that should perhaps follow a replicated database, but do not."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import Tags
from django.db import router

from raftdjango.conf import FOLLOWS, SERVER_CHECKS, replicated_aliases
from raftdjango.integration.checks.backend_classes import entries
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.settings.aliases import UNCONFIRMED, Aliases, Doubt

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage


@register_by_level(Tags.models, SERVER_CHECKS)
def check_aliases(**kwargs: Any) -> list[CheckMessage]:
    """Report aliases that serve the data of a replaced database, or that may (W038, W039)."""
    aliases = Aliases.of_settings(settings)
    routed = {doubt.alias: doubt for doubt in _find_routed_reads(aliases)}
    guesses = [doubt for doubt in aliases.doubts() if doubt.alias not in routed]
    return [
        *(error("W038", doubt.message, doubt.hint) for doubt in routed.values()),
        *(warning("W038", doubt.message, doubt.hint) for doubt in guesses),
        *_check_unconfirmed(),
        *_check_references(aliases),
    ]


def _check_unconfirmed() -> Iterator[CheckMessage]:
    for alias, config in entries("DATABASES").items():
        if config.get(UNCONFIRMED):
            followed = config[FOLLOWS]
            yield warning(
                "W038",
                f"DATABASES[{alias!r}] names the database that {followed!r} has replaced, so it "
                f"now reads from {followed!r} instead of that earlier database.",
                Doubt(alias, followed, "").hint,
            )


def _find_routed_reads(aliases: Aliases) -> Iterator[Doubt]:
    """Yield the aliases from which a router reads a model that it writes to the cluster."""
    if not any(map(aliases.is_undecided, settings.DATABASES)):
        return
    replicated = replicated_aliases()
    for model in apps.get_models():
        with suppress(Exception):  # A router may require a current request, tenant or shard.
            reader = router.db_for_read(model)
            writer = router.db_for_write(model)
            if writer in replicated and reader != writer and aliases.is_undecided(reader):
                evidence = f"A router reads models from it that are written to {writer!r}."
                yield Doubt(reader, writer, evidence)


def _check_references(aliases: Aliases) -> Iterator[CheckMessage]:
    databases = entries("DATABASES")
    for alias, config in databases.items():
        followed = config.get(FOLLOWS)
        if followed is None or alias in aliases.followed:
            continue
        # Other settings modules may replicate a database that these settings do not.
        other = databases.get(str(followed))
        if other is None or other.get(FOLLOWS) or alias == "default":
            yield error(
                "W039",
                f"DATABASES[{alias!r}] cannot follow {followed!r}, so its key {FOLLOWS!r} has no "
                "effect.",
                f"Set {FOLLOWS!r} to the alias of a replicated database, or remove the key. The "
                "alias 'default' cannot follow another database.",
            )
