"""Explain a required environment variable that keeps the production settings from loading.

No value is ever made up, because a variable may select the machines to deploy to.
"""

from __future__ import annotations

import re
import sys
import traceback

from django.conf import settings

REMOTE_SITE_OPTION = "--for-a-remote-site"
"""The console script puts this in `sys.argv` before it loads a deployed site's settings."""
PATTERNS = (
    # The frame distinguishes `os.environ` from any other dictionary.
    r"""(?:<frozen os>|/os\.py)", line \d+, in __getitem__\n(?: *raise .*\n)?(?:[ ^~]+\n)?"""
    r" *KeyError: '(\w+)'",
    r"ImproperlyConfigured: Set the (\w+) environment variable",  # django-environ
    r"UndefinedValueError: (\w+) not found\. Declare it as envvar",  # python-decouple
)


def find_variable(output: str) -> str | None:
    """Return the missing variable that has caused the last traceback in the output, if any."""
    last_traceback = output.rpartition("Traceback (most recent call last):")[2]
    names: list[str] = [name for pattern in PATTERNS for name in re.findall(pattern, output)]
    # An earlier error in a chain counts only if the project's own exception repeats the name.
    return next(
        (name for name in reversed(names) if re.search(rf"\b{name}\b", last_traceback)), None
    )


def add_machine_advice(message: str) -> str:
    """Add advice to a deploy's error if it quotes a traceback about a missing variable."""
    name = find_variable(message)
    if name is None:
        return message
    return (
        f"{message}\nThe project requires the environment variable {name}, which the machines "
        "don't have. Export its production value on your computer, and run the command again "
        f"with: --env {name}"
    )


def explain(error: BaseException) -> str | None:
    """Return the message to show instead of the traceback, or None to show the traceback."""
    if settings.configured or "--traceback" in sys.argv or not is_for_remote_site():
        return None
    name = find_variable("".join(traceback.format_exception(error)))
    if name is None:
        return None
    return (
        f"The settings require the environment variable {name}, which is not set on your "
        f"computer. Set it, and run the command again:\n    export {name}=VALUE\n"
        f"The value reaches the machines only if you deploy with --env {name}. If they already "
        "have a secret, or the first deploy generates it, a placeholder is enough here. To set "
        "all variables from a file that 'raftdjango secrets' has written, run:\n"
        "    set -a; . /path/to/FILE; set +a\n"
        "To see which line requires the variable, add --traceback."
    )


def is_for_remote_site() -> bool:
    """Return whether this process only operates the site from the developer's computer."""
    return sys.argv[1:3] == ["raftctl", REMOTE_SITE_OPTION]
