"""The commands, and where each of them runs. This module imports a command only on request."""

from __future__ import annotations

import difflib
import textwrap
from enum import Enum, auto
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from raftdjango.cli.command import Command


class Runs(Enum):
    """Where a command runs. `commands/__init__.py` describes each value."""

    ALONE = auto()
    DEVELOPMENT = auto()
    LOCAL = auto()
    NODE = auto()
    COMPUTER = auto()


class Entry(NamedTuple):
    """What is known about a command before its module is imported."""

    name: str
    path: str
    """The module in `commands/`, and the class in that module."""
    summary: str
    runs: Runs = Runs.NODE
    is_light: bool = False
    """Whether the module can be imported without settings, and on Windows."""

    @property
    def works_locally(self) -> bool:
        """Whether the command can act on this machine's node instead of using SSH."""
        return self.runs in {Runs.NODE, Runs.LOCAL}

    @property
    def uses_ssh(self) -> bool:
        """Whether the command can act on a deployed site from the developer's computer."""
        return self.runs in {Runs.NODE, Runs.COMPUTER}

    def load(self) -> type[Command]:
        """Import the command. Unless it is light, Django must have been set up."""
        module, _, name = self.path.rpartition(".")
        command: type[Command] = getattr(import_module(f"raftdjango.cli.commands.{module}"), name)
        return command


def _light(name: str, path: str, summary: str, runs: Runs) -> Entry:
    return Entry(name, path, summary, runs, is_light=True)


GROUPS = {
    "On this computer": [
        _light("init", "init.Init", "Set up a Django project.", Runs.ALONE),
        Entry(
            "load",
            "load.Load",
            "Replace your databases with a backup of the site.",
            Runs.DEVELOPMENT,
        ),
        _light("help", "help.Help", "Explain a command or a problem.", Runs.ALONE),
    ],
    "Deploy the site": [
        _light(
            "deploy", "deploy.Deploy", "Install or update the site on its machines.", Runs.COMPUTER
        ),
        _light("rollback", "deploy.Rollback", "Return to the previous release.", Runs.COMPUTER),
        _light("run", "run.Run", "Run the whole site in a container.", Runs.ALONE),
        _light(
            "import",
            "import_.Import",
            "Upload a backup, and deploy the site if it is new.",
            Runs.NODE,
        ),
    ],
    "Operate the site": [
        Entry(
            "status", "status.Status", "Show whether the site is healthy, and what to do if not."
        ),
        Entry("logs", "logs.Logs", "Show the logs of all machines.", Runs.COMPUTER),
        _light("manage", "manage.Manage", "Run a management command on one machine.", Runs.NODE),
        Entry(
            "secrets", "secrets.Secrets", "Save the site's secrets on this computer.", Runs.COMPUTER
        ),
        Entry("restart", "services.Restart", "Restart the services, one machine at a time."),
        Entry("stop", "services.Stop", "Stop the site or one machine, and keep it stopped."),
        Entry("start", "services.Start", "Start a site or a machine that is stopped."),
    ],
    "Protect the site's data": [
        Entry("backup", "backup.Backup", "Download a backup of the whole site."),
        Entry("backups", "backups.Backups", "List the backups that you can restore."),
        Entry("history", "history.ShowHistory", "Show when rows were changed or deleted."),
        Entry("undo", "undo.Undo", "Take back what one request, task or command has written."),
        Entry("restore", "restore.Restore", "Restore the whole site, or only deleted rows."),
        Entry("verify", "repairs.Verify", "Check that all machines have the same data."),
        Entry(
            "recover",
            "repairs.Recover",
            "Continue from one machine's data after losing a majority.",
        ),
    ],
}
"""The commands that `raftdjango --help` describes."""
RARE = [
    Entry("add", "members.Add", "Allow a new machine to join the cluster."),
    Entry(
        "admit-plain",
        "members.AdmitPlain",
        "Accept unencrypted peers again, before a rollback to 0.9.",
    ),
    Entry("adopt", "adopt.Adopt", "Bring an existing SQLite database into the cluster."),
    Entry("alerts", "alerts.Alerts", "Send alerts about the site, or a test email with --test."),
    Entry(
        "autobackup",
        "autobackup.AutoBackup",
        "Make a daily backup now, or test the backup locations with --test.",
    ),
    Entry(
        "clone", "clone.Clone", "Turn a backup or a copy of a machine's data into a separate site."
    ),
    _light(
        "convert", "convert.Convert", "Copy a PostgreSQL or MySQL database to SQLite.", Runs.ALONE
    ),
    Entry("jobs", "jobs.Jobs", "List the scheduled jobs and their results, or run a job now."),
    Entry("members", "members.Members", "List the members of the cluster."),
    Entry("promote", "members.Promote", "Turn an observer into a voter."),
    Entry("reject", "repairs.Reject", "Skip a log entry that no node can apply."),
    Entry(
        "releases", "releases.Releases", "List the releases that you can return to.", Runs.COMPUTER
    ),
    Entry("remove", "members.Remove", "Permanently remove a machine from the cluster."),
    Entry("replace", "members.Replace", "Let an empty machine replace a lost machine."),
    Entry(
        "reset",
        "reset.Reset",
        "Continue after you deleted or replaced a database.",
        Runs.DEVELOPMENT,
    ),
    Entry("resync", "repairs.Resync", "Replace a machine's database with another machine's copy."),
    Entry(
        "set-aside",
        "set_aside.SetAside",
        "Move a machine's data out of the way, so that it can join again.",
    ),
    Entry(
        "systemd",
        "systemd.Systemd",
        "Generate systemd units that you install yourself.",
        Runs.LOCAL,
    ),
    Entry("transfer", "members.Transfer", "Make another machine the leader."),
    Entry("vacuum", "vacuum.Vacuum", "Shrink a machine's database file after deleting rows."),
]
"""The commands that `raftdjango --help` only names."""
COMMANDS = {entry.name: entry for entry in chain(*GROUPS.values(), RARE)}
INTERNAL = {
    "await-restore": Entry(
        "await-restore", "restore.AwaitRestore", "Wait for the outcome of a restore.", Runs.LOCAL
    ),
}
"""The commands that only raftdjango itself runs, through `raftctl`."""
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
    "jobs": "cron crontab timers",
    "manage": "exec",
    "manage shell": "shell console",
    "manage dbshell": "dbshell",
    "manage createsuperuser": "createsuperuser",
    "secrets": "env config",
    "backup": "dump export download",
    "undo": "undelete",
    "--version": "version",
}
"""The words that people know from other tools, by the command that they probably want."""


def format_overview() -> str:
    """Return the text of `raftdjango --help`, whose lines fit a terminal of 80 columns."""
    lines = ["Usage: raftdjango COMMAND [OPTIONS]    or: raftdjango --version"]
    for title, entries in GROUPS.items():
        lines += [f"{title}:", *(f"  {entry.name:<10}{entry.summary}" for entry in entries)]
    others = ", ".join(entry.name for entry in RARE)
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
