"""TRANSITIONAL: serves the commands whose `path` in the catalog is still empty."""
# mypy: ignore-errors

from __future__ import annotations

import keyword
from functools import cache
from importlib import import_module
from types import SimpleNamespace

from raftdjango.cli.catalog import COMMANDS, Entry, Runs
from raftdjango.cli.command import Command

OLD = "ops.subcommands"
OPERATIONS = {
    **{
        name: f"{OLD}.members.{name.title()}"
        for name in ("add", "remove", "replace", "promote", "transfer")
    },
    **{name: f"{OLD}.repairs.{name.title()}" for name in ("verify", "resync", "reject", "recover")},
    "status": f"{OLD}.health.ShowStatus",
    "members": f"{OLD}.health.ShowMembers",
    "history": f"{OLD}.history.ShowHistory",
    "admit-plain": f"{OLD}.plain_peers.AdmitPlain",
    "set-aside": f"{OLD}.setting_aside.SetAside",
    "systemd": "hosting.subcommands.systemd.Systemd",
    "container-services": "hosting.container.operating.ContainerServices",
    "autobackup": f"{OLD}.services.AutoBackup",
    "backups": f"{OLD}.backup_runs.ListBackups",
    "backup": f"{OLD}.backups.Backup",
    "clone": f"{OLD}.cloning.Clone",
    "adopt": f"{OLD}.restoring.Adopt",
    "restore": f"{OLD}.restoring.Restore",
    "restore-site": f"{OLD}.site_restore.RestoreSite",
    "await-restore": f"{OLD}.site_restore.AwaitRestore",
    "restore-local": "hosting.container.restoring.RestoreLocal",
}


def for_raftctl(name):
    if (
        name in OPERATIONS
        and not (name in COMMANDS and COMMANDS[name].path)
        and name != "await-restore"
    ):
        return Entry(name, "", "")
    return None


def _add_once(cls, parser):
    from raftdjango.cli.operation import Operation
    from raftdjango.ops.repeated_options import reject_repeated_options

    reject_repeated_options(parser)
    Operation.add_arguments.__func__(cls, parser)


@cache
def load(entry):  # noqa: C901
    if not entry.is_light:
        module, _, name = OPERATIONS[entry.name].rpartition(".")
        operation = getattr(import_module(f"raftdjango.{module}"), name)
        operation.examples = [f"raftdjango {entry.name} --help"]
        if hasattr(operation, "source_options_for_all") and "add_arguments" not in vars(operation):
            operation.add_arguments = classmethod(_add_once)
        return operation
    module = import_module(
        f"raftdjango.cli.commands.{entry.name}{'_' * keyword.iskeyword(entry.name)}"
    )

    class Old(Command):
        name = entry.name
        examples = module.EXAMPLES
        description = module.DESCRIPTION
        interrupt_message = getattr(module, "INTERRUPT_MESSAGE", "")
        arguments = tuple(
            item for item in getattr(module, "ARGUMENTS", ()) if item.name != "--node"
        )
        accepts_node = len(arguments) < len(getattr(module, "ARGUMENTS", ())) or name == "restore"
        wraps_command = name == "manage"

        @classmethod
        def add_arguments(cls, parser):
            super().add_arguments(parser)
            getattr(module, "add_arguments", id)(parser)
            if entry.name == "restore":
                parser._option_string_actions.pop("--node")
                parser._actions[:] = [item for item in parser._actions if item.dest != "node"]

        @classmethod
        def check(cls, options):
            if entry.runs is not Runs.ALONE:
                options.node = options.machine
            getattr(module, "check", id)(options)

        @classmethod
        def run_alone(cls, options):
            module.run(options)

        @classmethod
        def run_here(cls, options, dialog):
            module.run(SimpleNamespace(terminal=dialog), options)

        @classmethod
        def run_on_site(cls, options, context):
            module.run(context, options)

        @classmethod
        def prepare_local(cls, options):
            if getattr(options, "undo", None):
                options.machine = None
            return module.local_arguments(options)

    return Old
