"""Ask before an import gives a site data that was signed or encrypted with another `SECRET_KEY`.

A backup does not contain its key, but its sessions show whether a key is the right one. A project
may read the key from any variable, so all of the site's variables are tried. If the backup has no
sessions, the operator is asked only if a new site is about to get a generated key.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from django.conf import settings
from django.core import signing
from django.core.exceptions import ImproperlyConfigured

from raftdjango.messages.advice import COMPUTER
from raftdjango.sql.schema import has_table

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Collection, Iterable, Mapping

    from raftdjango.hosting.deploy.console import Console

KEY_VARIABLES = ("SECRET_KEY", "DJANGO_SECRET_KEY")
SESSION_SALT = "django.contrib.sessions.SessionStore"
SESSIONS_TRIED = 20
CONSEQUENCE = (
    "With another key, all users will be logged out, signed links will stop working, and values "
    "that were encrypted with the key will be unreadable. That is usually harmless if the data "
    "comes from development, or if this site is only a copy."
)


def read_sessions(database: sqlite3.Connection) -> list[str]:
    """Return the signed data of a database's most recent sessions."""
    if not has_table(database, "django_session"):
        return []
    query = "SELECT session_data FROM django_session ORDER BY expire_date DESC LIMIT ?"
    return [str(data) for (data,) in database.execute(query, [SESSIONS_TRIED])]


def confirm_for_new_site(
    sessions: Collection[str],
    copied: Mapping[str, str],
    installed: Iterable[str],
    console: Console,
) -> None:
    """Ask unless the site will have the key. `installed` has the values on the machines."""
    if sessions:
        has_key = _is_signed_by_any(sessions, [*copied.values(), *installed])
    else:
        has_key = any(map(copied.get, KEY_VARIABLES)) or _configured_key() in copied.values()
    if not has_key:
        _confirm(
            "You have not passed the SECRET_KEY that this data was used with.",
            "export it and add: --env SECRET_KEY",
            console,
        )


def confirm_for_running_site(
    sessions: Collection[str], installed: Iterable[str], console: Console, remedy: str = ""
) -> None:
    """Ask if the sessions show that the site has another key."""
    if sessions and not _is_signed_by_any(sessions, installed):
        _confirm(
            "The sessions in this data were not signed with the site's SECRET_KEY.",
            remedy or f"export it and run: {COMPUTER.command('deploy', '--env', 'SECRET_KEY')}",
            console,
        )


def _confirm(problem: str, remedy: str, console: Console) -> None:
    console.warn(f"{problem} {CONSEQUENCE} To keep the key of a live site, {remedy}")
    console.require("Import the data without its SECRET_KEY?", flag="--new-secret-key")


def _is_signed_by_any(sessions: Collection[str], values: Iterable[str]) -> bool:
    # A key in the settings reaches the machines, unless it came from this computer's environment.
    in_settings = {_configured_key(), *settings.SECRET_KEY_FALLBACKS} - set(os.environ.values())
    keys = filter(None, {*values, *in_settings})
    return any(_is_signed_by(session, key) for key in keys for session in sessions)


def _is_signed_by(session: str, key: str | bytes) -> bool:
    try:
        signing.Signer(key=key, salt=SESSION_SALT, fallback_keys=[]).unsign(session)
    except signing.BadSignature:
        return False
    return True


def _configured_key() -> str | None:
    try:
        return str(settings.SECRET_KEY)
    except ImproperlyConfigured:  # The key is empty, because only the machines have it.
        return None
