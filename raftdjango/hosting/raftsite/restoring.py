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
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import inspection, server
from raftdjango.hosting.raftsite import restore_steps
from raftdjango.hosting.raftsite.downloads import default_secrets_path
from raftdjango.hosting.raftsite.relay import run_raftctl
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.site_restore import RESTORE_SITE
from raftdjango.ops.text.times import explain_time, format_time, is_system_log_time
from raftdjango.ops.timelines.restore_points import parse_target
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.hosting.raftsite.session import Session
    from raftdjango.ops.dialog import Dialog


@dataclass(frozen=True, kw_only=True)
class SiteRestoreRequest:
    """The options of `raftdjango restore`."""

    point: str | None
    missing_rows: Sequence[str]
    dry_run: bool
    is_dismissal: bool = False
    raftctl_options: Sequence[str]
    """The other options that `raftctl restore` accepts too."""
    site_options: Sequence[str]
    """The options that only `raftctl restore-site` accepts."""
    deploy: DeployRequest

    @property
    def arguments(self) -> list[str]:
        """The arguments of `raftctl restore-site`."""
        words = [f"--as-of={self.point}"] if self.point else []
        if self.missing_rows:
            words += ["--missing-rows", *self.missing_rows]
        if self.dry_run:
            words.append("--dry-run")
        return [*words, *self.raftctl_options, *self.site_options]


def restore_site(session: Session, request: SiteRestoreRequest, dialog: Dialog) -> None:
    """Preview a restore, ask for confirmation, and carry it out."""
    if request.point:
        request = replace(request, point=_make_absolute(request.point, dialog))
    if request.missing_rows or request.dry_run or request.is_dismissal:
        _run_on_one_machine(session, request, dialog)
    else:
        _restore_everything(session, request, dialog)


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


def _run_on_one_machine(session: Session, request: SiteRestoreRequest, dialog: Dialog) -> None:
    session.nodes = [node for node in session.nodes if node not in request.deploy.skipped_nodes]
    try:
        machine = session.choose(session.machines())
    except OperationAborted as error:
        raise OperationAborted(
            f"{error}\nIf these are new machines for a lost site, don't deploy. Run this command "
            "without --dry-run and --missing-rows. It shows a preview before it starts the site."
        ) from None
    if not (request.dry_run or request.is_dismissal):
        # A deploy needs the lock of every machine before it migrates.
        with errors_of(machine.node):
            machine.call(server.lock, secrets.token_hex(8))
    run_raftctl(session, machine, [RESTORE_SITE, *request.arguments], dialog).check()


def _restore_everything(session: Session, request: SiteRestoreRequest, dialog: Dialog) -> None:
    arguments = request.arguments
    with restore_steps.locked_machines(session, request.deploy) as machines:
        if restore_steps.has_started(machines):
            restore_steps.check_copies_no_variables(request.deploy)
            chosen = session.choose(restore_steps.selected(session, machines))
            restore_steps.restore_running_site(session, machines, chosen, arguments, dialog)
            return
        env_files = on_each(machines, lambda machine: machine.call(inspection.read_env_file))
    if not (request.deploy.env_file or any(env_files.values())):
        raise OperationAborted(
            "Nothing was changed. The machines are empty, so they need the secrets of the lost "
            f"site. Add --env-file with the file that '{site_command('secrets')}' has saved. Its "
            f"default location is {default_secrets_path(session.config)}. If "
            "that file is lost too, pass an empty file to generate new secrets, which logs all "
            "users out, and use --env for the other variables."
        )
    dialog.confirm("The site has not been started on these machines. Deploy and restore it?")
    restore_steps.start_with_data(
        session,
        request.deploy,
        dialog,
        lambda machine: restore_steps.restore_before_deploy(session, machine, arguments, dialog),
        command_name="restore",
    )
