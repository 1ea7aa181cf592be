"""Find the code that the installed units run, and the data on the machine. This changes nothing."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from . import building, releases, services
from .project_process import Project
from .site import UNIT_DIRECTORY
from .system import read_text, run, try_run

if TYPE_CHECKING:
    from .layout import Layout
    from .site import Site

VERSION_SCRIPT = "import raftdjango; print(raftdjango.__version__)"


class Code(TypedDict):
    """The copy of a project that a unit runs."""

    user: str
    python: str
    directory: str
    env_file: str
    """The contents of the environment file."""
    layout: Layout | None
    """None if the unit was installed by hand, or belongs to another site that runs release 0.5."""


def find_code(site: Site, unit: str) -> Code | None:
    """Return the code that a unit runs, or None if the unit is not installed."""
    text = read_text(UNIT_DIRECTORY / unit) or ""
    values = dict(re.findall(r"^(\w+)=(.+)$", text.replace("%%", "%"), re.MULTILINE))
    if not {"WorkingDirectory", "ExecStart"} <= values.keys():
        return None
    directory = Path(values["WorkingDirectory"])
    program = Path(shlex.split(values["ExecStart"].removesuffix("\\"))[0])
    code: Code = {
        "user": values.get("User", site.name),
        "python": str(program.with_name("python3")),
        "directory": str(directory),
        "env_file": read_text(values.get("EnvironmentFile", site.env_file)) or "",
        "layout": None,
    }
    release_id = _release_at(site, directory)
    if release_id and (build := releases.find_build(site, release_id)):
        code["python"] = str(site.releases / release_id / ".venv/bin/python")
        code["env_file"] = build["files"][str(site.env_file)]
        code["layout"] = build.get("layout")
    return code


def web_release(site: Site) -> str | None:
    """Return the release of the installed web server, or None if no deploy has installed one."""
    code = find_code(site, site.web_unit)
    return _release_at(site, Path(code["directory"])) if code else None


def find_versions(site: Site) -> list[str]:
    """Return the versions of raftdjango that the site runs or would start. "" means unknown.

    They differ if a deploy was interrupted, or has not restarted the raftnode.
    """
    release_ids = [
        *releases.history(site)[:1],
        services.running_release(site, site.raftnode_unit),
    ]
    versions = set()
    for code in filter(None, (find_code(site, site.raftnode_unit), find_code(site, site.web_unit))):
        if release_id := _release_at(site, Path(code["directory"])):
            release_ids.append(release_id)
        else:
            versions.add(_ask_for_version(code))
    versions.update(releases.version_of(site, name) for name in set(release_ids) if name)
    return sorted(versions)


def _ask_for_version(code: Code) -> str:
    """Return the version in code that was installed by hand, and therefore has no record."""
    with suppress(OSError):
        command = [code["python"], "-c", VERSION_SCRIPT]
        result = try_run(command, user=code["user"], cwd=code["directory"])
        if not result.returncode:
            return result.stdout.split()[-1]
    return ""


def runs_legacy_release(site: Site) -> bool:
    """Return whether the installed web server belongs to a release of a legacy site."""
    release_id = web_release(site)
    build = releases.find_build(site, release_id) if release_id else None
    return build is not None and releases.is_legacy(build)


def _release_at(site: Site, directory: Path) -> str | None:
    root = site.releases.resolve()
    return directory.relative_to(root).parts[0] if root in directory.parents else None


def find_other_sites(site: Site) -> dict[str, Code]:
    """Return the code of the other sites that were deployed to this machine, by name."""
    sites = {}
    for records in site.records.parent.glob("*"):
        other = replace(site, name=records.name)
        if other != site and (code := find_code(other, other.raftnode_unit)):
            sites[other.name] = code
    return sites


def read_layout(site: Site, code: Code, environment: dict[str, str]) -> Layout:
    """Return the layout of code that has no recorded layout, by loading its settings."""
    project = Project(
        code["python"], code["directory"], code["user"], environment, ["diffsettings"]
    )
    return building.load_layout(project)


def is_left_behind(site: Site, old_path: str, new_location: str) -> bool:
    """Return whether a path has data, and the new location is not another name for that path."""
    # The site's user runs the programs, because root may be unable to read a network file system.
    if try_run(["test", "-e", old_path], user=site.name).returncode:
        return False
    if not try_run(["test", old_path, "-ef", new_location], user=site.name).returncode:
        return False
    first_file = ["-name", "lost+found", "-prune", "-o", "!", "-type", "d", "-print", "-quit"]
    return bool(run(["find", "-H", old_path, *first_file], user=site.name).stdout)
