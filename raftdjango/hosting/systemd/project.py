"""Determine a project's services, directories and environment variables for its systemd units."""

from __future__ import annotations

import math
import os
import re
import secrets
import shlex
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import ENVIRONMENT_VARIABLE, settings

from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S
from raftdjango.conf import NODE_ID_VARIABLE, SERVICE_VARIABLE, database_path, replicated_aliases
from raftdjango.hosting.deploy.config import SECRET_VARIABLE, validated_deploy_settings
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.hosting.proxy.options import Proxy, read_proxy
from raftdjango.hosting.systemd.celery_needs import (
    MISSING_WORKER,
    CeleryApp,
    find_celery_app,
    sends_tasks,
)
from raftdjango.hosting.systemd.commands import (
    find_entry_point,
    find_program,
    job_command,
    resolve_command,
)
from raftdjango.integration.checks.lenient_settings import LenientSettings, database_name_setting
from raftdjango.integration.checks.validators import NAME_PATTERN
from raftdjango.ops.autobackup.scheduler import BACKUP_OPTIONS, REHEARSAL_OPTIONS
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings import minimums
from raftdjango.settings.deploy import DEFAULTS, DeploySettings
from raftdjango.utils.advice import OWN_TOOLS
from raftdjango.utils.files.locations import DirectoryLocation, LocationError, open_location
from raftdjango.utils.files.permissions import current_user_name
from raftdjango.utils.files.unix import IS_UNIX
from raftdjango.web.command import ASGI_MODULE, server_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

REQUEST_ALLOWANCE_S = 5
"""Time allowed for a request's own work, in addition to the time that it waits for the cluster."""
TEMPORARY_DIRECTORY_VARIABLES = ("SQLITE_TMPDIR", "TMPDIR", "TEMP", "TMP")
FILE_CACHE_BACKEND = "django.core.cache.backends.filebased.FileBasedCache"


@dataclass
class Project:
    """The information from which the units and environment files are generated."""

    name: str
    user: str
    directory: Path
    nodes: list[str]
    data_directories: list[Path]
    """`DATA_DIR` and the directories that contain the replicated databases."""
    commands: dict[str, list[str]] = field(default_factory=dict)
    """The command line for each service: `raftnode`, and optionally `web`, `celery` and `beat`."""
    processes: dict[str, list[str]] = field(default_factory=dict)
    """The command line for each entry in `DEPLOY["PROCESSES"]`."""
    jobs: dict[str, tuple[Schedule, list[str]]] = field(default_factory=dict)
    """The schedule and the `raftonce` command line for each entry in `DEPLOY["JOBS"]`."""
    environment: dict[str, str] = field(default_factory=dict)
    """The environment variables that are the same on all nodes."""
    other_directories: list[Path] = field(default_factory=list)
    """Other directories to which the raftnode writes, such as the archive and log directories."""
    storage_directories: list[Path] = field(default_factory=list)
    """The directories of the local `STORAGES`, to which views and tasks write files and backups."""
    backup_directories: list[Path] = field(default_factory=list)
    """The directory of `BACKUPS`, if it is local. It is also listed in `storage_directories`."""
    backup_command: list[str] = field(default_factory=list)
    """The command line of the backup service, or an empty list if `BACKUPS` is not set."""
    rehearsal_command: list[str] = field(default_factory=list)
    """The command line that replaces the backup if the site has only `ARCHIVE`."""
    alerts_command: list[str] = field(default_factory=list)
    """The command line of the alert service."""
    notes: list[str] = field(default_factory=list)
    """Messages for the operator about the generated configuration."""
    warnings: list[str] = field(default_factory=list)
    """Messages that a deploy shows without stopping."""
    problems: list[str] = field(default_factory=list)
    """Messages that stop a deploy, for example about tasks that no unit would send or run."""
    port: int = DEFAULTS.port
    """The port for the load balancer."""
    proxy: Proxy | None = None
    """The proxy, or None if the web server listens on the port itself."""
    drain_s: int = DEFAULTS.drain_s
    """How long the web server fails its health check before it is stopped."""
    request_timeout_s: int = 0
    """The minimum request timeout for the web server."""

    @property
    def paths(self) -> SitePaths:
        return SitePaths(self.name)


def inspect_project(
    *,
    name: str = "",
    user: str = "",
    web: str = "",
    celery: str = "",
    copied: Sequence[str] = (),
    port: int | None = None,
    drain_s: int | None = None,
    proxy: bool = False,
    static_directories: Sequence[Path] = (),
) -> Project:
    """Inspect the current Django project. The arguments are the options of `raftctl systemd`."""
    if not IS_UNIX:
        raise OperationAborted(
            "Run this command on one of your servers, because the generated units contain this "
            "machine's paths."
        )
    # Read the settings leniently, because this machine may not have a node id or a secret yet.
    raft_settings = LenientSettings()
    directory, manage_arguments = find_entry_point()
    defaults = validated_deploy_settings()
    web, port, drain_s = _web_options(web, port, drain_s, defaults)
    project = Project(
        name=_validate_name(name or defaults.name or directory.name, "--name"),
        user=_validate_name(user or _default_user(), "--user"),
        directory=directory,
        nodes=_node_ids(raft_settings),
        data_directories=_data_directories(raft_settings),
        port=port,
        drain_s=drain_s,
        request_timeout_s=_request_timeout_s(raft_settings),
    )
    project.commands["raftnode"] = [sys.executable, *manage_arguments, "raftnode"]
    _add_environment(project, raft_settings, copied)
    if any((proxy, static_directories, defaults.requires_proxy)):
        _add_proxy(project, raft_settings, static_directories)
    _add_web_server(project, web, defaults)
    _check_names_balancer(project, defaults)
    _add_jobs_and_processes(project, defaults, [sys.executable, *manage_arguments])
    package = project.environment[ENVIRONMENT_VARIABLE].partition(".")[0]
    _add_celery(project, celery or defaults.celery or find_celery_app(package, directory), defaults)
    _check_web_server_version(project, web)
    _add_writable_directories(project, raft_settings)
    _add_backups_and_alerts(project, raft_settings, [sys.executable, *manage_arguments, "raftctl"])
    return project


def required_directories(project: Project) -> set[Path]:
    """Return the directories to which the services write."""
    # Without `MEDIA_ROOT`, the default storage is the working directory, and is presumably unused.
    storage_directories = set(project.storage_directories) - {Path.cwd().resolve()}
    return {*project.data_directories, *project.other_directories, *storage_directories}


def required_paths(project: Project) -> dict[str, object]:
    """Return the paths that must be set up on a machine before the services can start."""
    return {
        "writable": sorted(map(str, required_directories(project))),
        "static_root": _absolute_path(settings.STATIC_ROOT),
    }


def is_worker_missing(project: Project) -> bool:
    """Return whether tasks would be queued in the cluster, although no unit runs them."""
    broker_url = str(getattr(settings, "CELERY_BROKER_URL", ""))
    return broker_url.startswith("raftdjango:") and "celery" not in project.commands


def _absolute_path(setting: str | Path | None) -> str:
    return str(Path(setting).absolute()) if setting else ""


def _validate_name(name: str, option: str) -> str:
    if not re.fullmatch(r"\w[\w.-]{0,63}", name, re.ASCII):
        raise OperationAborted(
            f"The name {name!r} is not valid for systemd. Use {option} to specify a name that "
            "contains only letters, digits, underscores, hyphens and periods."
        )
    return name


def _web_options(
    command: str, port: int | None, drain_s: int | None, defaults: DeploySettings
) -> tuple[str, int, int]:
    """Complete the web server's options with the values in `DEPLOY`, and validate them."""
    # An explicit port asks for the default server, because any other command has its own port.
    if port is None:
        command = command or defaults.web
        port = DEFAULTS.port if command else defaults.port
    if drain_s is None:
        drain_s = defaults.drain_s
    _validate_web_options(command, port, drain_s)
    return command, port, drain_s


def _validate_web_options(web_command: str, port: int, drain_s: int) -> None:
    if not 1024 <= port <= 65535:
        raise OperationAborted(
            f"The web server cannot listen on port {port}. Specify a port from 1024 to 65535, "
            "because the service runs without privileges."
        )
    if web_command and port != DEFAULTS.port:
        raise OperationAborted(
            "--port cannot be combined with --web. Specify the port in the web server's command."
        )
    if drain_s < 0:
        raise OperationAborted("The drain time cannot be negative. Specify 0 to disable draining.")


def _request_timeout_s(raft_settings: LenientSettings) -> int:
    """Return a request timeout that allows a transaction to fail with its own error first."""
    lock_timeout_s = ACQUIRE_TIMEOUT_S
    for alias in replicated_aliases():
        options: Any = settings.DATABASES[alias].get("OPTIONS") or {}
        lock_timeout_s = max(lock_timeout_s, options.get("timeout") or 0)
    # A write may wait once for a raftnode that has just started, and once for its commit.
    return math.ceil(lock_timeout_s + 2 * raft_settings.commit_timeout_s) + REQUEST_ALLOWANCE_S


def _default_user() -> str:
    if os.geteuid() == 0:
        raise OperationAborted(
            "The services should not run as root. Specify a different user with --user."
        )
    return current_user_name()


def _node_ids(raft_settings: LenientSettings) -> list[str]:
    is_valid = not raft_settings.raw.get("NODES") or "NODES" in raft_settings.valid
    if not is_valid or not all(NAME_PATTERN.fullmatch(str(node)) for node in raft_settings.nodes):
        raise OperationAborted(
            f"RAFTDJANGO['NODES'] is invalid. Run '{OWN_TOOLS.command('manage', 'check')}' for "
            "details."
        )
    return [str(node) for node in raft_settings.nodes]


def _data_directories(raft_settings: LenientSettings) -> list[Path]:
    """Return `DATA_DIR` and the directories that contain the replicated databases.

    Nested directories are omitted, because a nested `DATA_DIR` does not exist until the raftnode
    creates it.
    """
    data_dir = raft_settings.data_dir()
    if data_dir is None or not all(map(database_name_setting, replicated_aliases())):
        raise OperationAborted(
            "DATA_DIR or the NAME of a database is invalid. Run "
            f"'{OWN_TOOLS.command('manage', 'check')}' for details."
        )
    directories = {database_path(alias).resolve().parent for alias in replicated_aliases()}
    directories.add(data_dir.resolve())
    return sorted(path for path in directories if directories.isdisjoint(path.parents))


def _add_writable_directories(project: Project, raft_settings: LenientSettings) -> None:
    archive = raft_settings.valid.get("ARCHIVE")
    archive_directories = _local_directories([archive]) if archive else []
    other_directories = {*_auxiliary_directories(project), *archive_directories}
    project.other_directories = sorted(other_directories - set(project.data_directories))
    project.storage_directories = _local_directories(set(settings.STORAGES) - {"staticfiles"})
    for directory in archive_directories:
        project.notes.append(
            f"The archive directory {directory} must exist and be writable by {project.user} "
            "before the raftnode starts."
        )


def _add_backups_and_alerts(
    project: Project, raft_settings: LenientSettings, raftctl: list[str]
) -> None:
    # A failing check keeps the raftnode from starting, which this service has to report.
    project.alerts_command = [*raftctl, "alerts", "--skip-checks"]
    if not settings.ADMINS:
        project.alerts_command.append("--no-email")
    if backups := raft_settings.valid.get("BACKUPS"):
        project.backup_command = [*raftctl, "autobackup", *BACKUP_OPTIONS]
        project.backup_directories = _local_directories([backups])
        project.storage_directories = sorted(
            {*project.storage_directories, *project.backup_directories}
        )
    elif raft_settings.valid.get("ARCHIVE"):
        project.rehearsal_command = [*raftctl, "autobackup", *REHEARSAL_OPTIONS]
    for directory in project.backup_directories:
        project.notes.append(
            f"The backup directory {directory} must exist and be writable by {project.user}."
        )


def _auxiliary_directories(project: Project) -> Iterator[Path]:
    """Yield the directories to which the raftnode writes through Django or other libraries."""
    for file in _auxiliary_files():
        if file and not str(file).startswith(("/dev/", ":memory:", "file:")):
            yield (project.directory / file).resolve().parent
    directories = [project.environment.get(name) for name in TEMPORARY_DIRECTORY_VARIABLES]
    # Storage backends download files through this directory, for example to verify a base backup.
    directories.append(settings.FILE_UPLOAD_TEMP_DIR)
    # Log handlers may send email, and authentication backends may use a cache.
    directories += _email_directories()
    directories += [
        cache.get("LOCATION")
        for cache in settings.CACHES.values()
        if cache.get("BACKEND") == FILE_CACHE_BACKEND
    ]
    for directory in filter(None, directories):
        yield (project.directory / directory).resolve()


def _email_directories() -> list[str | None]:
    # Django 6.1 replaces the EMAIL_* settings with MAILERS, and objects to reading the former.
    mailers = getattr(settings, "MAILERS", {}).values()
    directories = [mailer.get("OPTIONS", {}).get("file_path") for mailer in mailers]
    if settings.is_overridden("EMAIL_FILE_PATH"):  # type: ignore[misc]
        directories.append(getattr(settings, "EMAIL_FILE_PATH", None))
    return directories


def _auxiliary_files() -> list[str | Path | None]:
    # The raftnode opens the project's log files, and it may look up staff users in a SQLite
    # database that is not replicated.
    handlers = (settings.LOGGING or {}).get("handlers", {})
    files = [handler.get("filename") for handler in handlers.values()]
    for alias, database in settings.DATABASES.items():
        if database["ENGINE"] == "django.db.backends.sqlite3":
            files.append(database_name_setting(alias))
    return files


def _local_directories(locations: Iterable[str | Path]) -> list[Path]:
    """Return the local directories that the given paths or `STORAGES` aliases refer to."""
    directories = set()
    for path_or_alias in locations:
        with suppress(LocationError):  # An unusable storage is reported by the system checks.
            location = open_location(path_or_alias)
            if isinstance(location, DirectoryLocation):
                directories.add(location.root.resolve())
    return sorted(directories)


def _add_environment(
    project: Project, raft_settings: LenientSettings, copied_variables: Sequence[str]
) -> None:
    if secret := os.environ.get(SECRET_VARIABLE):
        project.environment[SECRET_VARIABLE] = secret
    elif not raft_settings.secret:
        project.environment[SECRET_VARIABLE] = secrets.token_urlsafe(32)
        project.notes.append(
            f"The environment files contain a new {SECRET_VARIABLE}, which your settings must "
            "assign to RAFTDJANGO['SECRET']. If the cluster already exists, set that variable to "
            "the cluster's secret and run this command again."
        )
    if "NODE_ID" in raft_settings.raw and raft_settings.node_id != os.environ.get(NODE_ID_VARIABLE):
        project.notes.append(
            f"Your settings define RAFTDJANGO['NODE_ID'], which overrides {NODE_ID_VARIABLE} in "
            "the environment files. Remove the setting unless it has a different value on each "
            "machine."
        )
    for name in (ENVIRONMENT_VARIABLE, *copied_variables):
        if name not in os.environ:
            raise OperationAborted(
                f"The environment variable {name} is not set, so it cannot be copied."
            )
        if name != NODE_ID_VARIABLE:
            project.environment[name] = os.environ[name]
    project.environment[SERVICE_VARIABLE] = f"{project.name}-raftnode"


def _add_proxy(
    project: Project, raft_settings: LenientSettings, static_directories: Sequence[Path]
) -> None:
    project.proxy = read_proxy(
        name=project.name,
        port=project.port,
        secret=raft_settings.secret or project.environment[SECRET_VARIABLE],
        request_timeout_s=project.request_timeout_s,
        static_directories=static_directories,
    )
    if project.proxy.static_directories:
        # A deploy passes links that don't point to this release's STATIC_ROOT yet.
        for directory in (settings.STATIC_ROOT, *static_directories):
            _check_can_publish(project, Path(str(directory)))
    project.notes.append(
        f"{project.name}-proxy needs your distribution's Caddy, version 2.6.2 or newer. The "
        "package's own service must not use the same ports."
    )


def _check_can_publish(project: Project, static_directory: Path) -> None:
    for private in (project.directory, *project.data_directories):
        if private.resolve().is_relative_to(static_directory.resolve()):
            raise OperationAborted(
                f"The proxy would publish {private}, because it serves every file in "
                f"{static_directory}. Use a directory that contains only static files, as in "
                'STATIC_ROOT = BASE_DIR / "staticfiles".'
            )


def _check_names_balancer(project: Project, deploy: DeploySettings) -> None:
    # Trusting everyone would let visitors forge the headers. Trusting nobody would make the
    # redirect to HTTPS loop behind a load balancer.
    if project.proxy and not deploy.domains and deploy.balancer is None:
        raise OperationAborted(
            f"The proxy cannot tell whose forwarded headers to trust on port {project.port}. Set "
            "RAFTDJANGO['DEPLOY']['BALANCER'] to the addresses from which your load balancer "
            'connects, as in ["10.0.0.9"], or to [] if visitors connect directly.'
        )


def _add_web_server(project: Project, web_command: str, deploy: DeploySettings) -> None:
    if web_command and project.proxy:
        raise OperationAborted(
            "The proxy cannot be combined with your own web server command. To use the proxy, "
            "remove DEPLOY['WEB'] or --web. To keep your command, omit --proxy and pass "
            "proxy=False to configure_production(), or remove DOMAINS and BALANCER from DEPLOY."
        )
    port = None if project.proxy or deploy.container else project.port
    timeout_s = project.request_timeout_s
    if web_command:
        project.commands["web"] = _parse_command(web_command)
    elif command := server_command(
        port=port, workers=deploy.workers, timeout_s=timeout_s, directory=project.directory
    ):
        project.commands["web"] = command
    else:
        project.notes.append(
            "No unit was generated for a web server. Install gunicorn for a WSGI project or "
            "uvicorn for an ASGI project, or specify the server's command with --web."
        )


def _check_web_server_version(project: Project, web_command: str) -> None:
    if web_command or "web" not in project.commands:
        return
    name = "uvicorn" if ASGI_MODULE in project.commands["web"] else "gunicorn"
    pin = minimums.installed_pin(name)
    if minimums.is_broken(name, pin) or _is_missing_pkg_resources(name, pin):
        project.problems.append(minimums.explain(name, pin))
    elif minimums.is_unsupported(name, pin):
        project.warnings.append(minimums.explain(name, pin))


def _is_missing_pkg_resources(name: str, pin: str) -> bool:
    """Return whether gunicorn would import a module that only old versions of setuptools have."""
    return name == "gunicorn" and minimums.is_below(pin, "21") and not find_spec("pkg_resources")


def _parse_command(command: str) -> list[str]:
    try:
        program, *arguments = shlex.split(command)
    except ValueError:
        raise OperationAborted(
            f"The value of --web is not a valid shell command: {command!r}."
        ) from None
    executable = find_program(program)
    if executable is None:
        raise OperationAborted(
            f"The program {program!r} specified with DEPLOY['WEB'] or --web is not installed. "
            "Add it to the project's requirements."
        )
    return [executable, *arguments]


def _add_jobs_and_processes(project: Project, deploy: DeploySettings, manage: list[str]) -> None:
    for name, text in deploy.processes.items():
        project.processes[name] = resolve_command(text, f"DEPLOY['PROCESSES'][{name!r}]", manage)
    for name, job in deploy.jobs.items():
        project.jobs[name] = (Schedule.parse(job["schedule"]), job_command(name, manage))


def _add_celery(project: Project, app: str, deploy: DeploySettings) -> None:
    external = deploy.external
    if not app:
        if sends_tasks() and "worker" not in external:
            project.problems.append(MISSING_WORKER)
        elif "raftdjango.celery" in settings.INSTALLED_APPS:
            project.notes.append(
                "No units were generated for Celery. Specify the Celery app with --celery."
            )
        return
    concurrency = deploy.celery_concurrency
    celery_app = CeleryApp(app)
    project.commands["celery"] = celery_app.worker_command(concurrency)
    project.problems += celery_app.find_problems(project.processes.values(), external)
    if celery_app.has_raftdjango_scheduler():
        project.commands["beat"] = celery_app.beat_command()
    else:
        project.notes.append(
            "No unit was generated for celery beat, because its scheduler is not "
            "raftdjango.celery.Scheduler. With any other scheduler, every machine would send each "
            "periodic task."
        )
