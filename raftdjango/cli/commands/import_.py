"""`raftdjango import`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.cli import restore_options
from raftdjango.cli.parser import local_path
from raftdjango.hosting.container import user
from raftdjango.ops.arguments import NEW_SECRET_KEY, REPLACE, Argument
from raftdjango.ops.restore.options import ANSWERS, BACKUP_FILES, format_options

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.cli.context import Context

EXAMPLES = (
    "raftdjango import ~/mysite-backup",
    "raftdjango import ~/mysite-backup --replace",
    "raftdjango import ~/mysite-backup --env-file ~/mysite.env",
)
DESCRIPTION = (
    "Gives the site the rows and uploads of a backup on this computer. On empty machines, it also "
    "deploys the site. On a running site, it shows a preview, asks for confirmation, pauses the "
    "workers, and prints how to undo the import."
)
ARGUMENTS = (
    Argument("directory", type=local_path, help="Directory that contains the backup."),
    REPLACE,
    NEW_SECRET_KEY,
)
INTERRUPT_MESSAGE = restore_options.INTERRUPT_MESSAGE
add_arguments = restore_options.add_arguments


def local_arguments(options: Namespace) -> list[str]:
    directory = options.directory
    # `docker cp` gives the files to root. A directory that is mounted belongs to the host.
    is_backup = any(directory.glob("*.sqlite3")) and all(map(Path.is_file, directory.iterdir()))
    if is_backup and directory.stat().st_dev == Path("/").stat().st_dev:
        user.give_to_user(directory)
    words = format_options([REPLACE, NEW_SECRET_KEY, *BACKUP_FILES, *ANSWERS], options)
    return [*restore_options.local_command(options), str(directory), *words]


def run(context: Context, options: Namespace) -> None:
    from raftdjango.hosting.raftsite.importing import import_backup

    deploy = restore_options.deploy_request(context, options)
    import_backup(context.session, options, deploy, context.terminal)
