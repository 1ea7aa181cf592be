"""The child process that checks one staff login with the project's current code.

A raftnode can outlive many releases, so its own user model and authentication backends may be
outdated. It therefore runs `manage.py raftnode --check-login`, which reads a `Login` from standard
input, and reports the `Outcome` as its exit status. A raftnode may start a child of a later
release, so both must stay compatible.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from dataclasses import dataclass, field
from enum import IntEnum
from io import BytesIO
from pathlib import Path
from typing import NamedTuple

from django.apps import apps
from django.contrib.auth import authenticate, get_user_model
from django.core.handlers.wsgi import WSGIRequest
from django.views.decorators.debug import sensitive_variables

from raftdjango.hosting.deploy.remote.paths import SitePaths

ARGUMENTS = ["raftnode", "--check-login"]
TIMEOUT_S = 30
BASIC_VARIABLES = ("HOME", "LANG", "LOGNAME", "PATH", "USER")
"""The variables that a deployed site's script needs. It loads all others itself."""


class Outcome(IntEnum):
    """The child's exit status. A process that fails or exits early has none of these statuses."""

    STAFF = 91
    NOT_STAFF = 92
    REJECTED = 93


@dataclass(frozen=True)
class Login:
    """An attempt to log in."""

    username: str
    password: str = field(repr=False)
    meta: dict[str, str]
    """The request's address, path and headers, which authentication backends may use."""


class LoginCommand(NamedTuple):
    """A way to start the child process."""

    arguments: list[str]
    environment: dict[str, str]


def find_command(settings_option: str | None) -> LoginCommand:
    """Return the command that checks a login for this process."""
    for directory in Path(sys.executable).parents:
        site = SitePaths(directory.parent.name)
        if directory == site.releases and site.manage_script.exists():
            # Every deploy points this script at the release that it puts into service.
            variables = {name: os.environ[name] for name in BASIC_VARIABLES if name in os.environ}
            return LoginCommand([str(site.manage_script), *ARGUMENTS], variables)
    return _own_command(settings_option)


def _own_command(settings_option: str | None) -> LoginCommand:
    main = sys.modules["__main__"]
    if sys.argv[1:2] != ["raftnode"]:
        # A program has used `call_command()`, and running that program again could do anything.
        entry_point = ["-m", "raftdjango"]
    elif spec := getattr(main, "__spec__", None):
        entry_point = ["-m", spec.name.removesuffix(".__main__")]
    else:
        entry_point = [getattr(main, "__file__", None) or sys.argv[0]]
    arguments = [sys.executable, *entry_point, *ARGUMENTS]
    if settings_option:
        arguments.append(f"--settings={settings_option}")
    # This preserves `--pythonpath`, and the working directory that `python -m` has added.
    return LoginCommand(arguments, {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)})


@sensitive_variables()
def check_login() -> Outcome:
    """Check the login on standard input. This function runs in the child process."""
    signal.alarm(TIMEOUT_S)  # A raftnode that has been killed cannot enforce the timeout.
    login = json.load(sys.stdin.buffer)
    if not apps.is_installed("django.contrib.auth"):
        return Outcome.REJECTED
    request = WSGIRequest({**login["meta"], "wsgi.input": BytesIO()})
    username = {get_user_model().USERNAME_FIELD: login["username"]}
    user = authenticate(request, password=login["password"], **username)
    if user is None or not user.is_active:
        return Outcome.REJECTED
    return Outcome.STAFF if getattr(user, "is_staff", False) else Outcome.NOT_STAFF
