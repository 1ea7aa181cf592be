"""`raftdjango restore`: the part that runs on the operator's computer.

| situation                  | machines that are locked | effect on the site's processes        |
|----------------------------|--------------------------|---------------------------------------|
| `--missing-rows`           | any one                  | none                                  |
| `--dismiss`, dry run       | none                     | none                                  |
| the site has started       | all but the skipped      | they pause, and requests are held     |
| the site has never started | all but the skipped      | they start after the restore's deploy |
"""

from __future__ import annotations

import secrets
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import inspection, server
from raftdjango.hosting.over_ssh import restore_steps
from raftdjango.hosting.over_ssh.importing import review, upload_all
from raftdjango.hosting.over_ssh.saved_secrets import default_secrets_path
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.times import explain_time, format_time, is_system_log_time
from raftdjango.ops.timelines.restore_points import parse_target
from raftdjango.utils.advice import COMPUTER

if TYPE_CHECKING:
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.hosting.over_ssh.session import Session
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.request import RestoreRequest


def restore_site(
    session: Session,
    restore: RestoreRequest,
    deploy: DeployRequest,
    dialog: Dialog,
    *,
    new_secret_key: bool,
) -> object:
    """Preview a restore, ask for confirmation, carry it out, and return the result for `--json`."""
    if point := restore.source.as_of:
        source = replace(restore.source, as_of=_make_absolute(point, dialog))
        restore = replace(restore, source=source)
    if restore.needs_pause:
        return _restore_databases(session, restore, deploy, dialog, new_secret_key=new_secret_key)
    return _run_on_one_machine(session, restore, deploy, dialog)


def restore_before_rollback(
    session: Session, restore: RestoreRequest, deploy: DeployRequest, dialog: Dialog
) -> None:
    """Restore a running site, and leave it in maintenance if its code does not fit the data."""
    with restore_steps.locked_machines(session, deploy) as machines:
        chosen = session.choose(restore_steps.selected(session, machines))
        restore_steps.restore_running_site(
            session, machines, chosen, restore, dialog, request=deploy, precedes_rollback=True
        )


def _local_file(restore: RestoreRequest) -> Path | None:
    source = restore.source
    return Path(source.file) if source.file and source.storage is None else None


def _upload(machine: Machine, restore: RestoreRequest, dialog: Dialog) -> RestoreRequest:
    """If the source is a file on this computer, return a request for its copy on the machine."""
    path = _local_file(restore)
    if path is None:
        return restore
    directory = upload_all(machine, {restore.alias: path}, dialog)
    source = replace(restore.source, file=f"{directory}/{path.name}")
    return replace(restore, source=source, is_import=True)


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


def keep_deploys_out(machine: Machine) -> None:
    """Make deploys wait until this command ends. They need every machine's lock to migrate."""
    with errors_of(machine.node):
        machine.call(server.lock, secrets.token_hex(8))


def _run_on_one_machine(
    session: Session, restore: RestoreRequest, deploy: DeployRequest, dialog: Dialog
) -> object:
    session.nodes = [node for node in session.nodes if node not in deploy.skipped_nodes]
    try:
        machine = session.choose(session.machines())
    except OperationAborted as error:
        raise OperationAborted(
            f"{error}\nIf these are new machines for a lost site, don't deploy. Run this command "
            "without --dry-run and --missing-rows. It shows a preview before it starts the site."
        ) from None
    if restore.selects_rows and not restore.dry_run:
        keep_deploys_out(machine)
    restore = _upload(machine, restore, dialog)
    return restore_steps.send(session, machine, restore, dialog).get("result")


def _restore_databases(
    session: Session,
    restore: RestoreRequest,
    deploy: DeployRequest,
    dialog: Dialog,
    *,
    new_secret_key: bool,
) -> object:
    with restore_steps.locked_machines(session, deploy) as machines:
        if restore_steps.has_started(machines):
            restore_steps.check_copies_no_variables(deploy)
            if path := _local_file(restore):
                review(session, {restore.alias: path}, new_secret_key=new_secret_key)
            chosen = session.choose(restore_steps.selected(session, machines))
            return restore_steps.restore_running_site(
                session, machines, chosen, _upload(chosen, restore, dialog), dialog, request=deploy
            )
        env_files = on_each(machines, lambda machine: machine.call(inspection.read_env_file))
    if not restore.all_databases:
        raise OperationAborted(
            "Nothing was changed. The site has not been started on these machines, so only the "
            f"whole site can be restored, as with '{COMPUTER.command('restore', 'latest')}'."
        )
    if not (deploy.env_file or any(env_files.values())):
        raise OperationAborted(
            "Nothing was changed. The machines are empty, so they need the secrets of the lost "
            f"site. Add --env-file with the file that '{COMPUTER.command('secrets')}' has saved. "
            f"Its default location is {default_secrets_path(session.config)}. If "
            "that file is lost too, pass an empty file to generate new secrets, which logs all "
            "users out, and use --env for the other variables."
        )
    dialog.confirm("The site has not been started on these machines. Deploy and restore it?")
    return restore_steps.start_with_data(
        session,
        deploy,
        dialog,
        lambda machine: restore_steps.restore_before_deploy(session, machine, restore, dialog),
        command_name="restore",
    )
