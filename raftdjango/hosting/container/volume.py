"""Make sure that the data outlives the container, and that the site can write to its volume."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from django.conf import settings as django_settings
from django.db import connections

from raftdjango.conf import database_path, get_settings, replicated_aliases
from raftdjango.formats.data_dir import layout
from raftdjango.hosting.container import user
from raftdjango.hosting.deploy.remote.layout import HUEY, find_huey_path
from raftdjango.integration.checks.local_state import local_file_fields
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.container import run_directory
from raftdjango.settings.data_paths import FORMER_HUEY_PATH
from raftdjango.utils.files import durable
from raftdjango.utils.files.locations import is_alias

if TYPE_CHECKING:
    from collections.abc import Iterator

CONTAINER_FILES = ("/.dockerenv", "/run/.containerenv")
CONTAINER_VARIABLES = ("container", "FLY_MACHINE_ID", "KUBERNETES_SERVICE_HOST")
TEMPORARY_FILE_SYSTEMS = {"overlay", "ramfs", "rootfs", "tmpfs"}
TEMPORARY_VOLUME = re.compile(r"/volumes/[0-9a-f]{64}(/_data)?$|/kubernetes\.io~empty-dir/")
"""The source of an `emptyDir`, or of the anonymous volume that `VOLUME` creates.

A directory inside an anonymous volume outlives this container, because that volume belongs to
another container, such as a node of kind.
"""
HOLDS_NO_WRITES = re.compile(r":memory:|^file:.*[?&](mode=(ro|memory)|immutable=1)")
"""The name of a SQLite database that needs no volume."""


class Mount(NamedTuple):
    source: str
    """The directory of the file system that is mounted."""
    point: Path
    file_system: str

    @property
    def is_temporary(self) -> bool:
        """Whether a container that replaces this one would not see the same files."""
        return (
            self.point == Path("/")
            or self.file_system in TEMPORARY_FILE_SYSTEMS
            or bool(TEMPORARY_VOLUME.search(self.source))
        )


def ownership_file() -> Path:
    """Return the file that exists once no other container uses this container's volume."""
    return run_directory() / "has-volume"


def find_mount(directory: Path, mountinfo: str) -> Mount:
    """Return the mount that contains a directory, given the text of `/proc/self/mountinfo`."""
    mounts = [Mount("/", Path("/"), "")]
    for line in mountinfo.splitlines():
        before, _, after = line.partition(" - ")
        source, point = map(_unescape, before.split()[3:5])
        if directory.is_relative_to(point):
            mounts.append(Mount(source, Path(point), after.split()[0]))
    # A later mount hides an earlier one at the same point.
    return max(reversed(mounts), key=lambda mount: len(mount.point.parts))


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _is_in_container(mountinfo: str) -> bool:
    return (
        any(map(os.path.exists, CONTAINER_FILES))
        or any(map(os.environ.get, CONTAINER_VARIABLES))
        or find_mount(Path("/"), mountinfo).file_system == "overlay"
    )


def prepare_volume() -> None:
    """Check and create the site's directories, and switch to the site's user."""
    settings = get_settings()
    data = {database_path(alias).resolve().parent for alias in replicated_aliases()}
    data.add(settings.data_dir.resolve())
    directories = sorted(path for path in data if data.isdisjoint(path.parents))
    copies = [Path(path) for path in (settings.archive, settings.backups) if _is_directory(path)]
    _check_are_mounted([*directories, *copies])
    for directory in filterfalse(os.path.exists, copies):
        with suppress(OSError):  # The status reports a location that cannot be used.
            durable.make_directory(directory)
            user.give_to_user(directory)
    _create_for_user(sorted(data), outermost=directories)
    user.become_user()
    for directory in directories:
        if not os.access(directory, os.W_OK | os.X_OK):
            raise _not_writable(directory)
    _provide_temporary_directories(settings.data_dir)


def _create_for_user(directories: list[Path], outermost: list[Path]) -> None:
    try:
        for directory in directories:
            durable.make_directory(directory, parents=True)
        for directory in outermost:
            user.give_to_user(directory)
    except OSError as error:
        raise _not_writable(directory, f" {error.strerror}.") from None


def _is_directory(location: str | Path) -> bool:
    return bool(location) and not is_alias(location)


def is_temporary(path: Path) -> bool:
    try:
        mountinfo = Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape")
    except FileNotFoundError:
        return False  # Only Linux has containers.
    return _is_in_container(mountinfo) and find_mount(path, mountinfo).is_temporary


def _check_are_mounted(directories: list[Path]) -> None:
    for directory in filter(is_temporary, directories):
        raise OperationAborted(
            f"The site was not started, because {directory} is not on a persistent volume, so its "
            "data would be lost with this container. Mount a named volume or a disk there, as in "
            f"'docker run --volume NAME:{directory}'."
        )


def find_unprotected_data() -> Iterator[str]:
    """Describe the project's data that is neither replicated nor on a volume."""
    for field in local_file_fields():
        directory = Path(field.storage.location).resolve()  # type: ignore[attr-defined]
        if is_temporary(directory):
            yield (
                f"Files uploaded to {field} would be lost with this container, because {directory} "
                "is not on a volume. Pass uploads=True to configure(), use an object store, or "
                "move that directory to the volume."
            )
    for connection in connections.all():
        name = str(connection.settings_dict["NAME"])
        if connection.vendor != "sqlite" or HOLDS_NO_WRITES.search(name):
            continue
        path = Path(name.removeprefix("file:").partition("?")[0]).resolve()
        if is_temporary(path):
            yield (
                f"Writes to the database {connection.alias!r} would be lost with this container, "
                f"because {path} is not on a volume. Replicate that database, or move it to the "
                f"volume. If the site only reads it, set its NAME to 'file:{path}?mode=ro'."
            )


def find_abandoned_queue() -> Iterator[str]:
    """Describe a queue of huey on a volume inside the project, which the site would not use."""
    former = getattr(django_settings, FORMER_HUEY_PATH, "")
    queue = find_huey_path(getattr(django_settings, HUEY, None))
    if not former or queue is None:
        return
    options, key = queue
    old = Path(former).resolve()
    new = Path(options.get(key, former)).resolve()
    # A site that already has the new queue does not use the old one, which may be a developer's.
    if not new.exists() and old.exists() and not is_temporary(old):
        entry = HUEY if options is getattr(django_settings, HUEY) else f"{HUEY}['connection']"
        yield (
            f"huey's queue would move from {old} to {new}, so its waiting tasks would never run. "
            "If no task is waiting or scheduled, delete the old queue. Otherwise, add this line "
            f"after the call of configure_production(): {entry}[{key!r}] = {str(old)!r}"
        )


def _not_writable(directory: Path, reason: str = "") -> OperationAborted:
    return OperationAborted(
        f"The site was not started, because user {os.geteuid()} cannot write to {directory}."
        f"{reason} Make that user the owner of the volume. Alternatively, start the container as "
        f"root and set {user.USER_VARIABLE} to the name of the site's user, who then gets the "
        "volume."
    )


def _provide_temporary_directories(data_dir: Path) -> None:
    """Let programs write temporary files even if the root file system is read-only."""
    for variable, default in (("TMPDIR", "/tmp"), ("HOME", "/")):  # noqa: S108
        if not os.access(os.environ.get(variable) or default, os.W_OK):
            directory = data_dir / layout.CONTAINER_TEMPORARY_DIR
            durable.make_directory(directory)
            os.environ[variable] = str(directory)
