"""The commands of the console script. This module imports none of them until it is asked to."""

from __future__ import annotations

import difflib
import keyword
import textwrap
from enum import Enum, auto
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from types import ModuleType


class Needs(Enum):
    """The settings that are loaded before a command runs."""

    NOTHING = auto()
    DEVELOPMENT = auto()
    SITE = auto()


class Command(NamedTuple):
    name: str
    summary: str
    needs: Needs = Needs.SITE

    @property
    def module(self) -> ModuleType:
        """The module that implements the command."""
        name = "low_level" if self in LOW_LEVEL else self.name
        suffix = "_" if keyword.iskeyword(name) else ""
        return import_module(f"raftdjango.cli.commands.{name}{suffix}")

    @property
    def works_locally(self) -> bool:
        """Whether the command can act on this machine's node instead of using SSH."""
        return hasattr(self.module, "local_arguments")


RECOVER = Command("recover", "Continue from one machine's data after losing a majority.")
VERIFY = Command("verify", "Check that all machines have the same data.")
GROUPS = {
    "On this computer": [
        Command("init", "Set up a Django project.", Needs.NOTHING),
        Command("load", "Replace your databases with a backup of the site.", Needs.DEVELOPMENT),
        Command("help", "Explain a command or a problem.", Needs.NOTHING),
    ],
    "Deploy the site": [
        Command("deploy", "Install or update the site on its machines."),
        Command("rollback", "Return to the previous release."),
        Command("run", "Run the whole site in a container.", Needs.NOTHING),
        Command("import", "Upload a backup, and deploy the site if it is new."),
    ],
    "Operate the site": [
        Command("status", "Show whether the site is healthy, and what to do if not."),
        Command("logs", "Show the logs of all machines."),
        Command("manage", "Run a management command on one machine."),
        Command("secrets", "Save the site's secrets on this computer."),
        Command("restart", "Restart the services, one machine at a time."),
        Command("stop", "Stop the site or one machine, and keep it stopped."),
        Command("start", "Start a site or a machine that is stopped."),
    ],
    "Protect the site's data": [
        Command("backup", "Download a backup of the whole site."),
        Command("backups", "List the backups that you can restore."),
        Command("history", "Show when rows were changed or deleted."),
        Command("restore", "Restore the whole site, or undo a deletion or an update."),
        VERIFY,
        RECOVER,
    ],
}
RARE = [
    Command("convert", "Copy a PostgreSQL or MySQL database to SQLite.", Needs.NOTHING),
    Command("releases", "List the releases that you can return to."),
    Command("reset", "Continue after you deleted or replaced a database.", Needs.DEVELOPMENT),
]
LOW_LEVEL = [
    Command("add", "Let a machine join under the id of a removed machine."),
    Command("admit-plain", "Accept unencrypted peers again, before a rollback to 0.9."),
    Command("adopt", "Bring an existing SQLite database into the cluster."),
    Command("alerts", "Watch the site and send alerts, or send a test email with --test."),
    Command("autobackup", "Make a daily backup now, or test the backup locations with --test."),
    Command("clone", "Turn a backup or a copy of a machine's data into a separate site."),
    Command("promote", "Turn an observer into a voter."),
    RECOVER,
    Command("reject", "Skip a log entry that no node can apply."),
    Command("remove", "Remove a machine from the cluster."),
    Command("replace", "Let an empty machine at another address replace a lost machine."),
    Command("resync", "Replace a machine's database with another machine's copy."),
    Command("set-aside", "Move a machine's data out of the way, so that it can join again."),
    Command("transfer", "Make another machine the leader."),
    Command("vacuum", "Shrink a machine's database file after rows have been deleted."),
    VERIFY,
]
"""The subcommands of `raftctl` that the guides need."""
COMMANDS = {command.name: command for command in chain(*GROUPS.values(), RARE, LOW_LEVEL)}
SYNONYMS = {
    "init": "setup install",
    "load": "pull clone",
    "deploy": "push up update upgrade redeploy migrate",
    "rollback": "revert",
    "status": "health check ps info",
    "logs": "tail",
    "run": "serve",
    "restart": "reload",
    "stop": "down halt pause",
    "start": "resume",
    "manage": "exec",
    "manage shell": "shell console",
    "manage dbshell": "dbshell",
    "manage createsuperuser": "createsuperuser",
    "secrets": "env config",
    "backup": "dump export download",
    "history": "undo undelete",
    "--version": "version",
}
"""The words that people know from other tools, by the command that they probably want."""


def format_overview() -> str:
    """Return the text of `raftdjango --help`, whose lines fit a terminal of 80 columns."""
    lines = ["Usage: raftdjango COMMAND [OPTIONS]    or: raftdjango --version"]
    for title, commands in GROUPS.items():
        lines += [f"{title}:", *(f"  {name:<10}{summary}" for name, summary, _ in commands)]
    listed = {command.name for command in chain(*GROUPS.values())}
    others = ", ".join(sorted(COMMANDS.keys() - listed))
    lines += textwrap.wrap(f"More: {others}", 79, break_on_hyphens=False)
    lines.append("For examples and options, run: raftdjango COMMAND --help")
    return "\n".join(lines)


def explain_unknown(word: str) -> str:
    """Return the error for a word that is not a command."""
    meanings = {synonym: name for name, words in SYNONYMS.items() for synonym in words.split()}
    meanings |= {name: name for name in COMMANDS}
    message = f"raftdjango has no command {word!r}."
    if matches := difflib.get_close_matches(word.lower(), meanings, n=1, cutoff=0.7):
        return f"{message} Did you mean {meanings[matches[0]]!r}?"
    return (
        f"{message} To list the commands, run 'raftdjango --help'. To run a management command on "
        "the deployed site, put 'manage' in front of it."
    )
