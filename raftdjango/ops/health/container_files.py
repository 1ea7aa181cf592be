"""The files that `hosting/container/files.py` has found, and the problems that they show."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health.container import run_directory
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

NAMES_SHOWN_MAX = 10


@dataclass(frozen=True)
class FileReport:
    unsaved: list[str]
    """The files and directories that the site has written outside its volume."""
    ignored: list[str]
    """The image's files that Git ignores."""

    def write(self) -> None:
        unsynced.write(run_directory() / "files.json", json.dumps(vars(self)).encode())

    def list_problems(self) -> list[Problem]:
        node = get_settings().node_id
        problems = []
        if self.unsaved:
            detail = (
                f"The next update will delete the files that the site has written on {node} "
                f"outside its volume: {_format(self.unsaved)}."
            )
            problem = Problem.create(ProblemKind.UNSAVED_FILES, detail, machine=node)
            problems.append(replace(problem, next_step=_advise(self.unsaved)))
        if self.ignored:
            detail = (
                f"The image of {node} contains files that Git ignores, which may hold secrets or "
                f"replace production's settings: {_format(self.ignored)}."
            )
            problems.append(Problem.create(ProblemKind.IGNORED_FILES, detail, machine=node))
        return problems


def _format(paths: list[str]) -> str:
    text = ", ".join(paths[:NAMES_SHOWN_MAX])
    return f"{text} and {len(paths) - NAMES_SHOWN_MAX} more" if paths[NAMES_SHOWN_MAX:] else text


def _advise(paths: list[str]) -> str:
    volume = get_settings().data_dir.parent
    # In coreutils 9.1, `--parents` fails together with `--archive`.
    command = shlex.join(["cp", "-R", "--parents", *paths, str(volume)])
    return (
        "Make the site save these files with Django's default_storage. On a single node, it can "
        f"use {volume}{paths[0]} and so on instead, but such files are not backed up. If the "
        "files are disposable, create a file named CACHEDIR.TAG in their directory. Otherwise, "
        f"run this command in the container just before you replace it: {command}"
    )


def check_files(site: SiteView) -> Findings:
    """Return what is wrong with this container's own files."""
    if deploy_settings().container:
        with suppress(FileNotFoundError):
            values = json.loads((run_directory() / "files.json").read_bytes())
            return FileReport(**values).list_problems()
    return []
