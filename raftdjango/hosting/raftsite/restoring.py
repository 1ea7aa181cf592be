"""`raftdjango restore`: restore the site from its own archive or daily backups.

| situation                  | machines that are locked | effect on the site's processes        |
|----------------------------|--------------------------|---------------------------------------|
| `--missing-rows`           | any one                  | none                                  |
| `--dismiss`, dry run       | none                     | none                                  |
| the site has started       | all but the skipped      | they pause, and requests are held     |
| the site has never started | all but the skipped      | they start after the restore's deploy |
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import inspection, server
from raftdjango.hosting.raftsite import restore_steps
from raftdjango.hosting.raftsite.downloads import default_secrets_path
from raftdjango.hosting.raftsite.relay import run_raftctl
from raftdjango.messages.advice import COMPUTER
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.options import format_site_restore, selects_rows
from raftdjango.ops.subcommands.site_restore import RESTORE_SITE
from raftdjango.ops.text.times import explain_time, format_time, is_system_log_time
from raftdjango.ops.timelines.restore_points import parse_target

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.hosting.raftsite.session import Session
    from raftdjango.ops.dialog import Dialog


def restore_site(
    session: Session, options: Namespace, deploy: DeployRequest, dialog: Dialog
) -> None:
    """Preview a restore, ask for confirmation, and carry it out."""
    if options.point:
        options.point = _make_absolute(options.point, dialog)
    arguments = format_site_restore(options)
    changes_no_data = options.dry_run or options.dismiss
    if changes_no_data or selects_rows(vars(options)):
        _run_on_one_machine(session, arguments, deploy, dialog, needs_lock=not changes_no_data)
    else:
        _restore_everything(session, arguments, deploy, dialog)


def _make_absolute(point: str, dialog: Dialog) -> str:
    """Resolve a time at once, because logging in, waiting for a lock or deploying takes minutes."""
    if is_system_log_time(point):  # Only a machine knows the time zone of its logs.
        return point
    time_ms = parse_target(point).time_ms
    # This computer's "now" could be in the future for a machine.
    if time_ms is None or point.lower() == "now":
        return point
    dialog.say(f'"{point}" means {explain_time(time_ms)}.')
    return format_time(time_ms)


def _run_on_one_machine(
    session: Session,
    arguments: list[str],
    deploy: DeployRequest,
    dialog: Dialog,
    *,
    needs_lock: bool,
) -> None:
    session.nodes = [node for node in session.nodes if node not in deploy.skipped_nodes]
    try:
        machine = session.choose(session.machines())
    except OperationAborted as error:
        raise OperationAborted(
            f"{error}\nIf these are new machines for a lost site, don't deploy. Run this command "
            "without --dry-run and --missing-rows. It shows a preview before it starts the site."
        ) from None
    if needs_lock:
        # A deploy needs the lock of every machine before it migrates.
        with errors_of(machine.node):
            machine.call(server.lock, secrets.token_hex(8))
    run_raftctl(session, machine, [RESTORE_SITE, *arguments], dialog).check()


def _restore_everything(
    session: Session, arguments: list[str], deploy: DeployRequest, dialog: Dialog
) -> None:
    with restore_steps.locked_machines(session, deploy) as machines:
        if restore_steps.has_started(machines):
            restore_steps.check_copies_no_variables(deploy)
            chosen = session.choose(restore_steps.selected(session, machines))
            restore_steps.restore_running_site(
                session, machines, chosen, arguments, dialog, request=deploy
            )
            return
        env_files = on_each(machines, lambda machine: machine.call(inspection.read_env_file))
    if not (deploy.env_file or any(env_files.values())):
        raise OperationAborted(
            "Nothing was changed. The machines are empty, so they need the secrets of the lost "
            f"site. Add --env-file with the file that '{COMPUTER.command('secrets')}' has saved. "
            f"Its default location is {default_secrets_path(session.config)}. If "
            "that file is lost too, pass an empty file to generate new secrets, which logs all "
            "users out, and use --env for the other variables."
        )
    dialog.confirm("The site has not been started on these machines. Deploy and restore it?")
    restore_steps.start_with_data(
        session,
        deploy,
        dialog,
        lambda machine: restore_steps.restore_before_deploy(session, machine, arguments, dialog),
        command_name="restore",
    )
