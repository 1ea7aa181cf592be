"""`import`: give the site the data of a backup on this computer.

No code may run on a schema that it does not fit, so there are two cases:

* A site that has never started gets only its raftnodes, then the data, and then an ordinary deploy,
  which migrates before it starts any application process.
* A site that has started accepts only a backup with the same migrations as its own databases. The
  deploy lock keeps a deploy from migrating between that comparison and the restore.

In both cases, the machine asks before it overwrites rows, and records how to undo that.
"""

from __future__ import annotations

import base64
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from raftdjango.formats.system_tables.site_tables import CUTOVER_TABLE, RETIRED_TABLE
from raftdjango.hosting.deploy import environment
from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import commands, transfers
from raftdjango.hosting.deploy.remote.system import parse_json, quote_output
from raftdjango.hosting.over_ssh import restore_steps
from raftdjango.hosting.over_ssh.import_files import (
    check_has_no_log,
    confirm_key_for_new_site,
    confirm_key_for_running_site,
    find_files,
    list_migrations,
    read,
    read_from_all,
    read_sessions,
    uncompressed,
)
from raftdjango.ops.backups.catalog import describe_file, format_backup
from raftdjango.ops.backups.older_layouts import size_without_record
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.inert import enabled_schedules, format_schedule_warning
from raftdjango.ops.site_record import is_production
from raftdjango.ops.text.tables import format_size

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Mapping
    from pathlib import Path

    from raftdjango.hosting.deploy.deployment import DeployRequest
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.over_ssh.session import Session
    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.restore.request import RestoreRequest


LIST_MIGRATIONS = """
import json
from django.db import connections
from django.db.migrations.loader import MigrationLoader
from raftdjango.conf import replicated_aliases
applied = {}
for alias in replicated_aliases():
    loader = MigrationLoader(connections[alias])
    applied[alias] = list(loader.applied_migrations)
print()
print(json.dumps({"applied": applied, "in_code": list(loader.disk_migrations)}))
"""
"""A script for the installed release, which may have the previous raftdjango."""
COPY_TABLES = """
import contextlib, itertools, sqlite3
from django.db import connections
for (alias, path), table in itertools.product({paths!a}.items(), {tables!a}):
    with contextlib.closing(sqlite3.connect(path)) as backup, connections[alias].cursor() as site:
        backup.execute("DROP TABLE IF EXISTS " + table)
        site.execute("SELECT sql FROM sqlite_master WHERE name = %s", [table])
        if definition := site.fetchone():
            backup.execute(definition[0])
            site.execute("SELECT * FROM " + table)
            for row in site.fetchall():
                placeholders = ", ".join("?" * len(row))
                backup.execute("INSERT INTO %s VALUES (%s)" % (table, placeholders), row)
        backup.commit()
"""
"""A script that replaces tables in the uploaded files with the site's own tables."""


def import_backup(
    session: Session,
    restore: RestoreRequest,
    options: Namespace,
    deploy: DeployRequest,
    dialog: Dialog,
) -> None:
    """Import a backup, and deploy the site if it has not started yet."""
    files = find_files(restore.source)
    with restore_steps.locked_machines(session, deploy) as machines:
        if restore_steps.has_started(machines):
            _check_may_replace(session, options, deploy)
            chosen = session.choose(machines)
            restore = _for_uploaded(restore, _prepare(session, chosen, files, options, dialog))
            restore_steps.restore_running_site(
                session, machines, chosen, restore, dialog, request=deploy
            )
            return
    copied = environment.read_saved(deploy.env_file, ())
    copied |= environment.copy_variables(deploy.copied_variables)
    review(session, files, new_secret_key=options.new_secret_key, copied=copied)

    def load(machine: Machine) -> None:
        uploaded = _for_uploaded(restore, upload_all(machine, files, dialog))
        restore_steps.restore_before_deploy(session, machine, uploaded, dialog)

    restore_steps.start_with_data(session, deploy, dialog, load, command_name="import")


def review(
    session: Session,
    files: dict[str, Path],
    *,
    new_secret_key: bool,
    copied: Mapping[str, str] | None = None,
) -> None:
    """Warn and ask before files from this computer replace any of the site's databases.

    Such files may come from another site. For a new site, `copied` has the variables of its deploy.
    """
    with ExitStack() as cleanup:
        files = {alias: cleanup.enter_context(uncompressed(path)) for alias, path in files.items()}
        schedules = read_from_all(files, enabled_schedules)
        sessions = read_from_all(files, read_sessions)
    # The schedules stay enabled, because the operator may also be moving a real site.
    if schedules and not is_production():
        session.console.warn(format_schedule_warning(schedules))
    if new_secret_key:
        return
    installed = {value for variables in session.variables.values() for value in variables.values()}
    if copied is None:
        confirm_key_for_running_site(sessions, installed, session.console)
    else:
        confirm_key_for_new_site(sessions, copied, installed, session.console)


def _check_may_replace(session: Session, options: Namespace, deploy: DeployRequest) -> None:
    if not options.replace:
        raise OperationAborted(
            f"The site {session.config.name} has already been started, so it may have data of its "
            "own. Nothing was changed. To replace all of its rows and uploads, add: --replace"
        )
    restore_steps.check_copies_no_variables(deploy)


def _prepare(
    session: Session, chosen: Machine, files: dict[str, Path], options: Namespace, dialog: Dialog
) -> str:
    """Check the files against the running site, upload them, and return their directory."""
    with errors_of(chosen.node):
        _check_migrations(chosen, files)
    review(session, files, new_secret_key=options.new_secret_key)
    directory = upload_all(chosen, files, dialog)
    with errors_of(chosen.node):
        _keep_cutover_records(chosen, files, directory)
    return directory


def _run_script(machine: Machine, script: str, failure: str) -> str:
    result = machine.call(commands.manage, ["shell", "--command", script])
    if result["status"]:
        raise OperationAborted(
            f"{failure}:\n{quote_output(result['stderr'])}\n"
            "Nothing was changed. Fix the cause, and run the command again."
        )
    return result["stdout"]


def _check_migrations(machine: Machine, files: dict[str, Path]) -> None:
    output = _run_script(machine, LIST_MIGRATIONS, "The site's migrations could not be listed")
    site = parse_json(output)
    in_code = set(map(tuple, site["in_code"]))
    for alias, path in files.items():
        if alias not in site["applied"]:
            raise OperationAborted(
                f"The running release has no database called {alias}. Deploy before you import."
            )
        _compare_migrations(path, set(map(tuple, site["applied"][alias])), in_code)


def _compare_migrations(
    path: Path, applied: set[tuple[str, ...]], in_code: set[tuple[str, ...]]
) -> None:
    in_backup = read(path, list_migrations)
    if missing := (applied & in_code) - in_backup:
        raise OperationAborted(
            f"{path} is missing migrations that the running code needs: "
            f"{', '.join(sorted(map('.'.join, missing)))}. Nothing was changed. Apply them to the "
            "data on your computer, and make another backup."
        )
    # The tables of an app that is installed only in development do no harm.
    apps = {key[0] for key in applied & in_code}
    if extra := sorted(".".join(key) for key in in_backup - applied - in_code if key[0] in apps):
        raise OperationAborted(
            f"{path} has migrations that the site has not applied: {', '.join(extra)}. Nothing "
            "was changed. Deploy the code that has them before you import."
        )


def _keep_cutover_records(machine: Machine, files: dict[str, Path], directory: str) -> None:
    """Give the uploaded files the site's records of cutovers and of retired releases.

    The backup's own records could retire the running release, or reinstate the obsolete release of
    a skipped machine. Correcting them after the restore would not survive an interruption.
    """
    paths = {alias: f"{directory}/{path.name}" for alias, path in files.items()}
    script = COPY_TABLES.format(paths=paths, tables=[RETIRED_TABLE, CUTOVER_TABLE])
    _run_script(machine, script, "The backup could not be prepared")


def _for_uploaded(restore: RestoreRequest, directory: str) -> RestoreRequest:
    # The files are known to belong together, but nothing in their copies says so.
    source = replace(restore.source, file=directory, newest_files=True)
    return replace(restore, source=source, is_import=True)


def upload_all(machine: Machine, files: dict[str, Path], dialog: Dialog) -> str:
    """Upload the files to a temporary directory, and return its path."""
    with errors_of(machine.node):
        directory = machine.call(transfers.create)
        for path in files.values():
            _upload(machine, path, directory, dialog)
        machine.call(transfers.give_to_site, directory)
    return directory


def _upload(machine: Machine, path: Path, directory: str, dialog: Dialog) -> None:
    # The copy gets no manifest and no record, because `_keep_cutover_records()` edits it.
    check_has_no_log(path)
    size = size_without_record(path)
    if described := describe_file(path):
        dialog.say(format_backup(path.name, described.time_ms, is_known=True))
    machine.say(f"Uploading {path.name} ({format_size(size)}).")
    progress = dialog.step(f"Uploading {path.name}")
    with path.open("rb") as file:
        while chunk := file.read(min(transfers.CHUNK_BYTES, size - file.tell())):
            data = base64.b64encode(chunk).decode()
            machine.call(transfers.append, f"{directory}/{path.name}", data)
            progress(file.tell(), size)
