"""Run a command on this machine's own node, by replacing this process with `manage.py raftctl`."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from raftdjango.cli.catalog import Runs
from raftdjango.cli.command import Origin
from raftdjango.cli.sites import has_any_site
from raftdjango.hosting.container import user
from raftdjango.ops.errors import UsageError
from raftdjango.utils import advice

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.catalog import Entry


def is_selected(entry: Entry, target: Namespace, manage_py: Path) -> bool:
    """Return whether to act on the local node. A CI job is a container too, so that is no sign."""
    if not entry.works_locally:
        return False
    if target.local or entry.runs is Runs.LOCAL:
        check_no_site(target)
        return True
    if target.site or target.settings:  # The settings may be those of another site.
        return False
    if advice.is_local_by_default():
        return True
    expects_ssh = target.machine or target.trust_new_hosts
    return not (expects_ssh or has_any_site(manage_py.parent))


def check_no_site(target: Namespace) -> None:
    """Raise `UsageError` if a command for this machine's own node also names a site."""
    if target.site:
        raise UsageError(
            "--local and raftctl cannot be combined with --site, which selects a site to reach "
            "over SSH. To use other settings on this machine, pass --settings."
        )


def run(entry: Entry, words: list[str], manage_py: Path, options: Namespace) -> NoReturn:
    """Run a command. Only a light command's `options` are complete."""
    arguments = entry.load().prepare_local(options) if entry.is_light else None
    if arguments is None:
        arguments = ["raftctl", entry.name, *words]
        os.environ[Origin.VARIABLE] = str(Path.cwd())
    elif options.machine:
        raise UsageError("--node needs SSH. Omit it, and run the command on that node instead.")
    elif options.settings:
        os.environ["DJANGO_SETTINGS_MODULE"] = options.settings
    if advice.is_read_by_operator(arguments):
        # This makes the messages advise the console script.
        option = advice.site_option() if advice.is_local_by_default() else advice.LOCAL_OPTION
        os.environ[advice.SITE_OPTION_VARIABLE] = option
    user.become_user()
    os.chdir(manage_py.parent)
    os.execv(sys.executable, [sys.executable, manage_py.name, *arguments])  # noqa: S606
