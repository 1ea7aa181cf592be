"""Finds out what a project runs, where, and with which environment."""

from __future__ import annotations

import math
import os
import re
import secrets
import shlex
import shutil
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from django.conf import ENVIRONMENT_VARIABLE, settings

from raftdjango.checks.lenient_settings import LenientSettings, database_file
from raftdjango.checks.validators import NAME_PATTERN
from raftdjango.conf import NODE_ID_VARIABLE, database_path, replicated_aliases
from raftdjango.fileio.locations import DirectoryLocation, LocationError, open_location
from raftdjango.fileio.permissions import current_user_name
from raftdjango.fileio.unix import IS_UNIX
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

SECRET_VARIABLE = "RAFTDJANGO_SECRET"  # noqa: S105
REQUEST_S = 50
"""What a request may take besides the wait for its commit, such as the wait for the write lock."""


@dataclass
class Project:
    """What the units and env files are made from."""

    name: str
    user: str
    directory: Path
    nodes: list[str]
    data_folders: list[Path]
    """The folders that hold the replicated databases and `DATA_DIR`."""
    commands: dict[str, list[str]] = field(default_factory=dict)
    """The command of each service: `raftnode`, and any of `web`, `celery` and `beat`."""
    environment: dict[str, str] = field(default_factory=dict)
    """The variables that are the same on all nodes."""
    other_folders: list[Path] = field(default_factory=list)
    """Where else the settings make the raftnode write."""
    storage_folders: list[Path] = field(default_factory=list)
    """The folders of the local `STORAGES`, to which views and tasks write files and backups."""
    notes: list[str] = field(default_factory=list)
    """What the operator should know about the choices that were made."""


def inspect_project(
    *, name: str = "", user: str = "", web: str = "", celery: str = "", copied: Sequence[str] = ()
) -> Project:
    """Describe the project of this process. The arguments are the command's options."""
    if not IS_UNIX:
        raise OperationAborted("The units get this machine's paths, so run this on a server.")
    # This machine need not have its node id or the secret yet.
    raft = LenientSettings()
    script = Path(sys.argv[0]).absolute()
    has_script = script.suffix == ".py" and script.name != "__main__.py"
    directory = script.parent if has_script else Path.cwd()
    project = Project(
        name=_checked(name or directory.name, "--name"),
        user=_checked(user or _default_user(), "--user"),
        directory=directory,
        nodes=_nodes(raft),
        data_folders=_data_folders(raft),
    )
    manage = [script.name] if has_script else ["-m", "django"]
    project.commands["raftnode"] = [sys.executable, *manage, "raftnode"]
    _add_environment(project, raft, copied)
    _add_web_server(project, web, raft.commit_timeout_s)
    _add_celery(project, celery)
    archive = _folders_of([where] if (where := raft.valid.get("ARCHIVE")) else [])
    project.other_folders = sorted({*_other_folders(project), *archive} - {*project.data_folders})
    project.storage_folders = _folders_of(set(settings.STORAGES) - {"staticfiles"})
    project.notes += [
        f"The archive's folder {each} must exist, and {project.user} must be able to write to it, "
        "before the raftnode starts."
        for each in archive
    ]
    return project


def _checked(name: str, option: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,63}", name, re.ASCII):
        raise OperationAborted(
            f"systemd cannot use the name {name!r}. Give {option} one of letters, digits, _, - and ."
        )
    return name


def _default_user() -> str:
    if os.geteuid() == 0:
        raise OperationAborted("The services should not run as root. Name their user with --user.")
    return current_user_name()


def _nodes(raft: LenientSettings) -> list[str]:
    is_valid = not raft.raw.get("NODES") or "NODES" in raft.valid
    if not is_valid or not all(NAME_PATTERN.fullmatch(str(node)) for node in raft.nodes):
        raise OperationAborted("RAFTDJANGO['NODES'] is invalid: see manage.py check.")
    return [str(node) for node in raft.nodes]


def _data_folders(raft: LenientSettings) -> list[Path]:
    """Return the outermost folders, because the raftnode creates a `DATA_DIR` inside another."""
    data_dir = raft.data_dir()
    if data_dir is None or not all(map(database_file, replicated_aliases())):
        raise OperationAborted(
            "DATA_DIR or the NAME of a database is invalid: see manage.py check."
        )
    directories = {database_path(alias).resolve().parent for alias in replicated_aliases()}
    directories.add(data_dir.resolve())
    return sorted(each for each in directories if directories.isdisjoint(each.parents))


def _other_folders(project: Project) -> Iterator[Path]:
    # The raftnode opens the project's log files, and may look up staff in a plain database.
    files = [each.get("filename") for each in (settings.LOGGING or {}).get("handlers", {}).values()]
    for alias, database in settings.DATABASES.items():
        if database["ENGINE"] == "django.db.backends.sqlite3":
            files.append(database_file(alias))
    for file in files:
        if file and not str(file).startswith(("/dev/", ":memory:", "file:")):
            yield (project.directory / file).resolve().parent
    for name in ("SQLITE_TMPDIR", "TMPDIR"):
        if temporary := project.environment.get(name):
            yield (project.directory / temporary).resolve()


def _folders_of(places: Iterable[str | Path]) -> list[Path]:
    """Return the local folders among these paths and aliases in `STORAGES`."""
    directories = set()
    for where in places:
        with suppress(LocationError):  # The checks report a storage that cannot be used.
            if isinstance(place := open_location(where), DirectoryLocation):
                directories.add(place.root.resolve())
    return sorted(directories)


def _add_environment(project: Project, raft: LenientSettings, copied: Sequence[str]) -> None:
    if secret := os.environ.get(SECRET_VARIABLE):
        project.environment[SECRET_VARIABLE] = secret
    elif not raft.secret:
        project.environment[SECRET_VARIABLE] = secrets.token_urlsafe(32)
        project.notes.append(
            f"The env files have a new {SECRET_VARIABLE}, which your settings must pass to "
            "RAFTDJANGO['SECRET']. For a cluster that exists already, run this command with the "
            "cluster's secret in that variable."
        )
    if "NODE_ID" in raft.raw and raft.node_id != os.environ.get(NODE_ID_VARIABLE):
        project.notes.append(
            f"Your settings have RAFTDJANGO['NODE_ID'], which overrides {NODE_ID_VARIABLE} of the "
            "env files. Remove it, unless it differs on each machine."
        )
    for name in (ENVIRONMENT_VARIABLE, *copied):
        if name not in os.environ:
            raise OperationAborted(f"The variable {name} is not set, so it cannot be copied.")
        if name != NODE_ID_VARIABLE:
            project.environment[name] = os.environ[name]


def _add_web_server(project: Project, web: str, commit_timeout_s: float) -> None:
    application = settings.WSGI_APPLICATION
    if web:
        project.commands["web"] = _parse_command(web)
    elif application and find_spec("gunicorn") and not getattr(settings, "ASGI_APPLICATION", ""):
        project.commands["web"] = [
            *(sys.executable, "-m", "gunicorn", ":".join(application.rsplit(".", 1))),
            *("--workers", "4", "--bind", "0.0.0.0:8000"),
            *("--timeout", str(math.ceil(commit_timeout_s) + REQUEST_S)),
        ]
    else:
        project.notes.append(
            "There is no unit for a web server. Give its command with --web or, for a WSGI "
            "project, install gunicorn."
        )


def _parse_command(text: str) -> list[str]:
    try:
        program, *arguments = shlex.split(text)
    except ValueError:
        raise OperationAborted(
            f"--web needs a command as a shell takes it, not {text!r}."
        ) from None
    path = os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])
    if (found := shutil.which(program, path=path)) is None:
        raise OperationAborted(f"--web names the program {program!r}, which is not installed.")
    return [str(Path(found).absolute()), *arguments]


def _add_celery(project: Project, app: str) -> None:
    # Celery's guide for Django puts the app into celery.py of the project's package.
    package = project.environment[ENVIRONMENT_VARIABLE].partition(".")[0]
    directories = getattr(sys.modules.get(package), "__path__", ())
    if not app and any(Path(directory, "celery.py").exists() for directory in directories):
        app = package
    if not app:
        if "raftdjango.celery" in settings.INSTALLED_APPS:
            project.notes.append("There are no units for Celery. Name its app with --celery.")
        return
    command = [sys.executable, "-m", "celery", "-A", app]
    project.commands["celery"] = [*command, "worker", "--loglevel", "INFO"]
    if _has_our_scheduler(app):
        project.commands["beat"] = [*command, "beat", "--loglevel", "INFO"]
    else:
        project.notes.append(
            "There is no unit for celery beat: unless its scheduler is raftdjango.celery.Scheduler, "
            "every machine would send each periodic task."
        )


def _has_our_scheduler(app: str) -> bool:
    try:
        from celery.app.utils import find_app
        from celery.utils.imports import symbol_by_name

        scheduler = symbol_by_name(find_app(app).conf.beat_scheduler)
    except (ImportError, AttributeError, ValueError) as error:
        raise OperationAborted(
            f"The Celery app {app!r} or its scheduler cannot be loaded: {error}. Name the app with "
            "--celery, as you do with celery -A."
        ) from None
    return any(each.__module__.startswith("raftdjango.") for each in scheduler.__mro__)
