"""`raftdjango import`: give a site the data of a backup.

The checks and the upload from the developer's computer are in `hosting/over_ssh/importing.py`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.cli import restoring
from raftdjango.cli.arguments import Argument
from raftdjango.cli.command import Command, local_path
from raftdjango.hosting.container import user
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.request import RestoreRequest


class Import(Command):
    name = "import"
    examples = (
        "raftdjango import ~/mysite-backup",
        "raftdjango import ~/mysite-backup --replace",
        "raftdjango import ~/mysite-backup --env-file ~/mysite.env",
    )
    description = (
        "Gives the site the rows and uploads of a backup on this computer. On empty machines, it "
        "also deploys the site. On a running site, it shows a preview, asks for confirmation, "
        "pauses the workers, and prints how to undo the import."
    )
    arguments = (
        Argument("directory", metavar="DIRECTORY", help="Directory that contains the backup."),
        Argument(
            "--replace",
            action="store_true",
            help="Replace the data of a site that has already been started.",
        ),
    )
    accepts_node = False
    interrupt_message = restoring.INTERRUPT_MESSAGE

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        restoring.add_arguments(parser)

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        from raftdjango.hosting.over_ssh.importing import import_backup

        deploy = restoring.deploy_request(options)
        import_backup(context.session, _make_request(options), options, deploy, context.terminal)

    @classmethod
    def prepare_local(cls, options: Namespace) -> None:
        directory = local_path(options.directory)
        # `docker cp` gives the files to root. A directory that is mounted belongs to the host.
        is_backup = any(directory.glob("*.sqlite3")) and all(map(Path.is_file, directory.iterdir()))
        if is_backup and directory.stat().st_dev == Path("/").stat().st_dev:
            user.give_to_user(directory)

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        from raftdjango.hosting.deploy.console import Console
        from raftdjango.hosting.over_ssh.import_files import (
            confirm_key_for_running_site,
            find_files,
            read_from_all,
            read_sessions,
        )

        restoring.reject_ssh_options(options)
        request = _make_request(options)
        files = find_files(request.source)
        _check_may_replace(replace=options.replace)
        _warn_about_schedules(files, dialog)
        if not options.new_secret_key:
            sessions = read_from_all(files, read_sessions)
            confirm_key_for_running_site(sessions, _local_keys(), Console(dialog), _remedy())
        restoring.restore_here(request, dialog)


def _make_request(options: Namespace) -> RestoreRequest:
    from raftdjango.ops.restore.request import Source

    source = Source(
        file=str(local_path(options.directory)),
        newest_files=options.newest_files,
        excluded_aliases=tuple(options.exclude),
    )
    return restoring.make_request(options, source, all_databases=True)


def _check_may_replace(*, replace: bool) -> None:
    """Require `--replace` unless this node's site has no data yet."""
    from raftdjango.backends.node_client.local_database import has_project_tables
    from raftdjango.conf import database_path, get_settings, main_alias
    from raftdjango.formats.data_dir.replica_marker import is_replica
    from raftdjango.hosting.container import records
    from raftdjango.ops.local_node import node_client
    from raftdjango.settings.deploy import deploy_settings

    settings = get_settings()
    if is_replica(settings.data_dir):
        raise OperationAborted(
            f"Node {settings.node_id} is a replica, but import must be run on a member."
        )
    if replace:
        return
    if deploy_settings().container:
        node_client(main_alias()).refresh(timeout_s=settings.commit_timeout_s)
        has_started = records.has_site()
    else:
        has_started = has_project_tables(database_path(main_alias()))
    if has_started:
        raise OperationAborted(
            "The site has already been started, so it may have data of its own. Nothing was "
            "changed. To replace all of its rows and uploads, add: --replace"
        )


def _warn_about_schedules(files: dict[str, Path], dialog: Dialog) -> None:
    """Always warn, because a node cannot tell whether it is production or a copy."""
    from raftdjango.hosting.over_ssh.import_files import read_from_all
    from raftdjango.ops.inert import enabled_schedules
    from raftdjango.ops.text.lists import format_list

    if names := read_from_all(files, enabled_schedules):
        dialog.warn(
            "These periodic tasks are enabled in the data, and will run as soon as the site "
            f"resumes:\n{format_list(names)}\nOn a copy, disable them in the admin."
        )


def _local_keys() -> list[str]:
    """Return the values that may be this node's `SECRET_KEY`, or one of its fallbacks."""
    from django.conf import settings

    return [*os.environ.values(), *map(str, [settings.SECRET_KEY, *settings.SECRET_KEY_FALLBACKS])]


def _remedy() -> str:
    from raftdjango.settings.deploy import deploy_settings

    if deploy_settings().container:
        return "start the container with that SECRET_KEY."
    return "give the site that SECRET_KEY."
