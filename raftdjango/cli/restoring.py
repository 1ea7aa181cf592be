"""What the commands that restore data share: their options, and carrying out their request."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from raftdjango.cli import arguments
from raftdjango.cli.command import local_path
from raftdjango.hosting.deploy.request import DeployRequest
from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from raftdjango.cli.context import Context
    from raftdjango.cli.text.restore import RestorePrinter
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.pauses import Pause
    from raftdjango.ops.restore.request import RestoreRequest, Source

INTERRUPT_MESSAGE = (
    "The restore may have begun to change data. On servers, it then continues. A site that the "
    "command has paused resumes by itself, unless it remains partly restored or its code does not "
    "fit the data. To finish an incomplete restore, run the command again."
)


def add_answers(parser: ArgumentParser) -> None:
    """Add the options that answer the questions of every full restore."""
    tasks = parser.add_mutually_exclusive_group()
    arguments.HOLD_TASKS.add_to(tasks)
    arguments.RUN_TASKS.add_to(tasks)
    arguments.ALLOW_NO_UNDO.add_to(parser)
    arguments.YES.add_to(parser)


def add_arguments(parser: ArgumentParser) -> None:
    """Add the options that `restore` and `import` share."""
    add_answers(parser)
    for argument in (
        arguments.SKIP,
        arguments.ENV_FILE,
        arguments.ENV,
        arguments.SAME_SITE,
        arguments.DROP_DATA,
        arguments.NEW_SECRET_KEY,
        arguments.NEWEST_FILES,
        arguments.EXCLUDE,
    ):
        argument.add_to(parser)


def reject_empty(options: Namespace, *names: str) -> None:
    """Raise `UsageError` for an empty value. It may come from an unset shell variable."""
    for name in names:
        if (value := getattr(options, name)) is not None and not "".join(value).strip():
            raise UsageError(f"--{name.replace('_', '-')} must not be empty.")


def make_source(options: Namespace, file: str | None, point: str | None = None) -> Source:
    """Return the source of `restore` or `clone`. `point` takes the place of `--as-of`."""
    from raftdjango.ops.restore.request import Source

    return Source(
        file=str(local_path(file)) if file and not options.storage else file,
        storage=options.storage,
        run=options.run,
        newest_files=options.newest_files,
        as_of=point or " ".join(options.as_of or ()) or None,
        archive=options.archive,
        timeline=options.timeline,
        excluded_aliases=tuple(options.exclude),
    )


def make_request(options: Namespace, source: Source, **fields: Any) -> RestoreRequest:
    """Return a request with the options that the functions above have added, and with `fields`."""
    from raftdjango.ops.restore.request import RestoreRequest

    values = vars(options)
    if values.get("database"):
        fields.setdefault("alias", options.database)
    if values.get("timeout"):
        fields.setdefault("timeout_s", options.timeout)
    return RestoreRequest(
        source=source,
        holds_tasks=options.hold_tasks if options.hold_tasks or options.run_tasks else None,
        may_skip_undo=options.allow_no_undo,
        same_site=values.get("same_site", False),
        skipped_nodes=tuple(values.get("skipped", ())),
        **fields,
    )


def deploy_request(options: Namespace) -> DeployRequest:
    """Return how to log in to the machines, and how to deploy the site if it is new."""
    return DeployRequest(
        copied_variables=options.copied,
        env_file=options.env_file and str(local_path(options.env_file)),
        skipped_nodes=options.skipped,
        same_site=options.same_site,
        allow_downtime=True,  # Only a site that has never started is deployed.
        trust_new_hosts=options.trust_new_hosts,
        drop_data=options.drop_data,
    )


def reject_ssh_options(options: Namespace) -> None:
    """Raise `UsageError` for the options that have no meaning on a node."""
    if options.env_file or options.copied:
        raise UsageError("--env and --env-file need SSH. Give the site its variables instead.")
    if options.drop_data:
        raise UsageError(
            "--drop-data needs SSH. Omit it. If a migration would drop restored data, a "
            "container then names the variable that allows the migration."
        )


def restore_from_computer(
    request: RestoreRequest, deploy: DeployRequest, options: Namespace, context: Context
) -> None:
    """Carry out a request on a deployed site, and report the result for `--json`."""
    from raftdjango.hosting.over_ssh.restoring import restore_site

    result = restore_site(
        context.session, request, deploy, context.terminal, new_secret_key=options.new_secret_key
    )
    context.report(result)


def restore_here(request: RestoreRequest, dialog: Dialog) -> None:
    """Carry out a request that was typed on this node, and report the result for `--json`."""
    dialog.report(_carry_out(request, dialog, None)["result"])


def restore_for_computer(request: RestoreRequest, dialog: Dialog) -> None:
    """Carry out a request that `hosting/over_ssh/restore_steps.py` has sent."""
    from raftdjango.ops.health.status import get_status
    from raftdjango.ops.restore.pauses import AgentPause

    # Without a raftnode, the plan would be to create a new cluster.
    get_status(request.alias, timeout_s=request.timeout_s, may_start=True)
    dialog.report(_carry_out(request, dialog, AgentPause(dialog)))


def _carry_out(request: RestoreRequest, dialog: Dialog, pause: Pause | None) -> dict[str, Any]:
    from raftdjango.cli.text.restore import RestorePrinter
    from raftdjango.ops.restore import missing_writes, site_sources

    result: dict[str, Any]
    warning = None
    if names := request.dismissed_timelines:
        findings = missing_writes.dismiss(names, dialog, dry_run=request.dry_run)
        result = {"dismissed": [finding._asdict() for finding in findings]}
    else:
        request = site_sources.resolve(request)
        printer = RestorePrinter(
            dialog,
            defaultdict(dict),
            all_databases=request.all_databases,
            holds_tasks=request.holds_tasks,
            may_skip_undo=request.may_skip_undo,
            is_import=request.is_import,
        )
        _restore(request, printer, dialog, pause)
        result = printer.results if request.all_databases else printer.results[request.alias]
        warning = printer.release_warning
    if request.dry_run:
        dialog.say("This was a dry run, so nothing was changed.")
    return {"result": result, "release_warning": warning}


def _restore(
    request: RestoreRequest, printer: RestorePrinter, dialog: Dialog, pause: Pause | None
) -> None:
    """Restore rows or databases. Without `pause`, use the one that suits this node's setup."""
    from raftdjango.cli.text.rows import restore_rows
    from raftdjango.hosting.container.restoring import restore_in_container
    from raftdjango.ops.restore import procedure
    from raftdjango.ops.restore.pauses import OperatorPause
    from raftdjango.settings.deploy import deploy_settings

    if request.selects_rows:
        require_all_models("--missing-rows")
        restore_rows(request, printer, dialog)
    elif pause is None and request.needs_pause and deploy_settings().container:
        restore_in_container(request, printer, dialog)
    else:
        procedure.restore(request, printer, dialog, pause or OperatorPause(dialog))


def require_all_models(subject: str) -> None:
    """Without the models of every app, a command that writes rows would overlook relations."""
    from raftdjango.management.isolation import isolation

    if app_names := ", ".join(isolation.apps_without_models):
        raise OperationAborted(
            f"Nothing was changed. {subject} requires all of the project's models, but "
            f"{app_names} could not be imported. Fix the error shown above and run the command "
            "again."
        )
