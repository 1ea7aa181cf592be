"""Find the files that an update would delete, and the files that the image should not contain.

A file is *new* if it was written after the container first started. Listing a project takes a
while, so an idle site only checks whether any of the directories has changed.
"""

from __future__ import annotations

import os
import re
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.conf import settings

from raftdjango.hosting.container.supervisor import log
from raftdjango.hosting.container.volume import is_temporary
from raftdjango.ops.health.container_files import FileReport
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files import ignore_rules, unsynced
from raftdjango.utils.files.ignore_rules import DOCKER_IGNORE_FILES, GITIGNORE, KEPT_COMMENT
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

FULL_SCAN_INTERVAL_S = 600.0
"""Rewriting an existing file does not change its directory."""
CPU_SHARE = 0.002
PATHS_PER_DIRECTORY_MAX = 5
START_STAMP = Path("/var/tmp/raftdjango-started")  # noqa: S108
"""This file survives a restart of the container, but not its replacement."""
SCRATCH_DIRECTORY = re.compile(r"(/var)?/(cache|dev|log|proc|run|sys|tmp)(/.*)?")
DIRECTORY_SETTING = re.compile(r".*_(DIR|DIRECTORY|FOLDER|LOCATION|PATH|ROOT)")
INSTALLED = re.compile(r"__pycache__|node_modules|site-packages|\.git|.*\.egg-info")
CACHE_DIRECTORY = re.compile(r"(.*[._-])?(cache|caches|tmp|temp)|\.\..*", re.IGNORECASE)
"""Kubernetes keeps the versions of a mounted secret in directories that begin with two dots."""
DISPOSABLE_FILE = re.compile(r".*\.(lock|log(\.[\w.-]+)?|pid|py[co]|tmp)|celerybeat-schedule.*")
COMPILED_SUFFIXES = (".br", ".css", ".gz", ".js", ".json", ".map")
HARMLESS = re.compile(
    r"(.*/)?(\.DS_Store|Thumbs\.db|\.coverage|\.python-version|\.gitignore|\.gitkeep|CACHEDIR\.TAG"
    r"|.*\.(mo|pyc)|webpack-stats.*\.json|\.vite/manifest\.json"
    r"|static/[^.].*\.(css|less|s[ac]ss|html|[cm]?js|ts|json|map|wasm|webmanifest|xml|LICENSE\.txt"
    r"|avif|gif|ico|jpe?g|png|svg|webp|mp[34]|ogg|webm|eot|[ot]tf|woff2?)(\.br|\.gz)?)"
)
"""Ignored files that hold no secrets, or that a build produces for the site."""


class FileWatcher:
    def __init__(self, project: Path, directories: Iterable[Path], started_at: float) -> None:
        """Watch the project's tree and the other directories, unless they are on a volume."""
        roots = set(filter(is_temporary, {project, *filter(_may_hold_data, directories)}))
        self._roots = sorted(root for root in roots if roots.isdisjoint(root.parents))
        self._project = project
        self._started_at = started_at
        self._static_root = f"{Path(settings.STATIC_ROOT or os.devnull)}/"
        self._mount_points = _list_mount_points()
        self._modified_at: dict[str, float] = {}
        """The directories of the last scan."""
        self._scanned_at = self._may_scan_at = float("-inf")
        self.report: FileReport | None = None

    @classmethod
    def for_this_container(cls) -> FileWatcher:
        """Call this before the site's processes start."""
        return cls(_find_project(), [_home(), *_configured_directories()], _find_start())

    def step(self) -> None:
        """Scan the directories if necessary, and publish any change."""
        now = time.monotonic()
        if now < self._may_scan_at or not self._is_scan_due(now):
            return
        previous = self.report or FileReport([], [])
        ignored = self.report.ignored if self.report else self._find_ignored()
        began_s = time.thread_time()
        self._modified_at = {}
        unsaved = [path for root in self._roots for path in self._scan(str(root))[0]]
        self._scanned_at = now
        self._may_scan_at = now + (time.thread_time() - began_s) / CPU_SHARE
        report = FileReport(unsaved, ignored)
        if report != self.report:
            report.write()
            self.report = report
            _log_new_problems(previous, report)

    def _is_scan_due(self, now: float) -> bool:
        if now - self._scanned_at >= FULL_SCAN_INTERVAL_S:
            return True
        return any(_modified_at(path) != at for path, at in self._modified_at.items())

    def _is_skipped(self, directory: Path) -> bool:
        if INSTALLED.fullmatch(directory.name) or self._is_on_volume(str(directory)):
            return True
        return any(os.path.lexists(directory / name) for name in ("CACHEDIR.TAG", "pyvenv.cfg"))

    def _scan(self, directory: str) -> tuple[list[str], bool]:
        """Return the outermost paths with only new files, and whether there are old files too."""
        self._modified_at[directory] = _modified_at(directory)
        if self._is_skipped(Path(directory)):
            return [], False
        new: list[str] = []
        has_old = Path(directory) in {self._project, _home()}
        for entry in _list(directory):
            paths, is_old = self._scan_entry(entry, directory)
            new += paths
            has_old |= is_old
        is_whole = not has_old or len(new) > PATHS_PER_DIRECTORY_MAX
        return [directory] if new and is_whole else new, has_old

    def _scan_entry(self, entry: os.DirEntry[str], directory: str) -> tuple[list[str], bool]:
        if entry.is_dir(follow_symlinks=False):
            return ([], False) if CACHE_DIRECTORY.fullmatch(entry.name) else self._scan(entry.path)
        if DISPOSABLE_FILE.fullmatch(entry.name) or not entry.is_file(follow_symlinks=False):
            return [], False
        with suppress(OSError):
            status = entry.stat()
            # A moved file keeps its time of modification, and `chown` alters no directory.
            changed_at = min(status.st_ctime, max(status.st_mtime, self._modified_at[directory]))
            if changed_at < self._started_at:
                return [], not entry.name.startswith(".")  # `.gitkeep` only holds a place.
            if not status.st_size:
                self._modified_at[entry.path] = status.st_mtime  # It may be about to be written.
            elif self._holds_data(entry.path):
                return [entry.path], False
        return [], False

    def _holds_data(self, file: str) -> bool:
        is_compiled = file.startswith(self._static_root) and file.endswith(COMPILED_SUFFIXES)
        return not is_compiled and not self._is_on_volume(file)

    def _is_on_volume(self, path: str) -> bool:
        return path in self._mount_points and not is_temporary(Path(path))

    def _find_ignored(self) -> list[str]:
        project = self._project
        if not is_temporary(project):
            return []
        kept = _read_kept_rules(project)
        paths = ignore_rules.walk_as_git(project, [], self._is_skipped)
        return [
            str(path)
            for path in paths
            if any(self._is_private(file, kept) for file in self._files_in(path))
        ]

    def _files_in(self, path: Path) -> Iterator[Path]:
        # A platform mounts its secrets, which are not part of the image.
        if str(path) in self._mount_points or f"{path}/".startswith(self._static_root):
            return
        if path.is_file():
            yield path
        elif not path.is_symlink() and not self._is_skipped(path):
            for entry in _list(str(path)):
                yield from self._files_in(Path(entry.path))

    def _is_private(self, file: Path, kept: list[ignore_rules.Rule]) -> bool:
        name = file.relative_to(self._project).as_posix()
        if HARMLESS.fullmatch(name) or any(rule.covers(name) for rule in kept):
            return False
        status = file.stat()
        # Our Dockerfile gives the copied files to the site's user, and then builds as root.
        is_built = status.st_uid == 0 != Path("manage.py").stat().st_uid
        is_copied = status.st_mtime < self._started_at and not is_built
        return is_copied and status.st_size > 0


def _home() -> Path:
    # `Path.home()` fails for a user id that the image does not know.
    return Path(os.environ.get("HOME") or "/")


def _may_hold_data(directory: Path) -> bool:
    is_scratch = SCRATCH_DIRECTORY.fullmatch(str(directory))
    return directory.is_absolute() and directory != directory.parent and not is_scratch


def _log_new_problems(previous: FileReport, report: FileReport) -> None:
    known = {problem.kind for problem in previous.list_problems()}
    for problem in report.list_problems():
        if problem.kind not in known:
            log(f"Warning: {problem.text} {problem.next_step}")


def _list(directory: str) -> list[os.DirEntry[str]]:
    """Omit the hidden entries of the home directory, in which libraries keep their state."""
    is_home = Path(directory) == _home()
    with suppress(OSError), os.scandir(directory) as entries:
        visible = (entry for entry in entries if not (is_home and entry.name.startswith(".")))
        return sorted(visible, key=lambda entry: entry.name)
    return []


def _modified_at(path: str) -> float:
    try:
        return os.stat(path).st_mtime  # noqa: PTH116 - `Path` would double the cost when idle.
    except OSError:
        return 0.0


def _list_mount_points() -> set[str]:
    with suppress(FileNotFoundError):
        lines = Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape").splitlines()
        return {line.split()[4].replace("\\040", " ") for line in lines}
    return set()


def _find_start() -> float:
    # If the image is read-only, nothing can be written to it anyway.
    with suppress(OSError):
        if not START_STAMP.exists():
            unsynced.touch(START_STAMP)
        return START_STAMP.stat().st_mtime
    return wall_time()


def _find_project() -> Path:
    """Return the directory into which the build has copied the project."""
    current = Path.cwd()
    for directory in reversed(current.parents[:-1]):
        if any((directory / name).exists() for name in (GITIGNORE, *DOCKER_IGNORE_FILES)):
            return directory
    return current


def _configured_directories() -> Iterator[Path]:
    for name in filter(DIRECTORY_SETTING.fullmatch, dir(settings)):
        value = getattr(settings, name)
        if type(value) is str or issubclass(type(value), Path):
            yield Path(value)


def _read_kept_rules(project: Path) -> list[ignore_rules.Rule]:
    names = [os.path.relpath(name, project) for name in deploy_settings().include]
    lines = [f"!{ignore_rules.escape(name)}" for name in names]
    for name in DOCKER_IGNORE_FILES:
        text = "\n".join(ignore_rules.read_lines(project / name))
        lines += text.partition(KEPT_COMMENT)[2].splitlines()
    return [rule for rule in ignore_rules.parse_docker(lines) if rule.is_exception]
