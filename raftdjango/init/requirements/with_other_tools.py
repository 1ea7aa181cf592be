"""Tell the developer what to add with a tool whose files we don't edit, such as PDM."""

import re
import shlex
from dataclasses import dataclass, replace
from pathlib import Path

from packaging.requirements import Requirement

from raftdjango.hosting.deploy.remote import poetry_lock
from raftdjango.init.requirements import environment, wheels
from raftdjango.init.requirements.needs import Needs, with_extras
from raftdjango.init.requirements.plan import RequirementsPlan
from raftdjango.init.requirements.with_pip import is_complete
from raftdjango.init.requirements.with_poetry import PYTHON_OPTION
from raftdjango.ops.packages.requirements_files import read_with_includes
from raftdjango.ops.packages.uv_projects import read_toml
from raftdjango.ops.user_files import read_text


@dataclass(frozen=True)
class Tool:
    add: str
    export: str
    """The command that writes requirements.txt, unless the deploy can read the lock file."""
    alternative: str = ""


TOOLS = {
    # Only for the lock format of Poetry 1, which does not record the groups of the packages.
    "poetry.lock": Tool(
        f"poetry add {shlex.quote(PYTHON_OPTION)}",
        "poetry export --without-hashes -o requirements.txt",
        # Poetry 2 keeps using such a file, but has no `export` command.
        "If you have Poetry 2 or newer, run only 'poetry lock' instead of all these steps.",
    ),
    "pdm.lock": Tool("pdm add", "pdm export --prod --without-hashes -o requirements.txt"),
    "Pipfile.lock": Tool("pipenv install", "pipenv requirements > requirements.txt"),
    # Only for a member of a workspace, whose lock file belongs to other projects too.
    "uv.lock": Tool("uv add", export=""),
}


def plan(needs: Needs, lock_path: Path) -> RequirementsPlan:
    tool = TOOLS[lock_path.name]
    export_path = needs.directory / "requirements.txt"
    lines = []
    if not _is_locked(needs, lock_path):
        lines += [
            f"Add these packages to {needs.relative(lock_path)}:",
            f"    {tool.add} {shlex.join(_keeping_versions(needs).lines())}",
        ]
    if needs.production and tool.export and not _is_exported(needs, export_path):
        lines += [
            "The deploy installs requirements.txt, so export the packages to that file:",
            f"    {tool.export}{_poetry_selection(lock_path)}",
            "In that file, each wheel's line must consist of its relative path:",
            *(f"    {wheel.path}" for wheel in needs.vendored),
        ]
    if lines:
        return needs.manual_plan([*lines, tool.alternative] if tool.alternative else lines)
    actions = [*needs.vendor_actions(deploys_lock_file=not tool.export), *needs.install_actions()]
    return RequirementsPlan(
        needs.relative(export_path if tool.export else lock_path), actions=actions
    )


def _poetry_selection(lock_path: Path) -> str:
    """Return the options that add Poetry's production groups and extras to an export."""
    pyproject = lock_path.with_name("pyproject.toml")
    if lock_path.name != poetry_lock.FILE_NAME or not pyproject.exists():
        return ""
    settings = read_toml(pyproject).get("tool", {}).get("poetry", {})
    return "".join(
        f" {option}={name}"
        for table, option in (("group", "--with"), ("extras", "--extras"))
        for name in poetry_lock.PRODUCTION_NAMES
        if name in settings.get(table, {})
    )


def _keeping_versions(needs: Needs) -> Needs:
    """Pin the installed packages. Given only a name, Pipenv replaces the project's pin with `*`."""
    packages = []
    for package in needs.packages:
        version = environment.installed_version(package.name)
        if version and package.specifier.contains(version, prereleases=True):
            packages.append(Requirement(f"{with_extras(package.name, package.extras)}=={version}"))
        else:
            packages.append(package)
    return replace(needs, packages=packages)


def _is_locked(needs: Needs, path: Path) -> bool:
    text = read_text(path)
    # The pattern matches a package's entry in TOML and in JSON.
    locked = set(re.findall(r'(?m)^(?:name = | +)"([\w-]+)"(?:$|: \{)', text))
    names = {package.name for package in environment.dependencies("raftdjango", needs.extras)}
    return f"vendor/{wheels.RAFTDJANGO.stem}" in text and needs.names | names <= locked


def _is_exported(needs: Needs, path: Path) -> bool:
    if not path.exists():
        return False
    files = read_with_includes(path)
    lines = [line.text for line in files[0].lines]
    return is_complete(needs, files) and all(
        any(line.startswith(wheel.path) for line in lines) for wheel in needs.vendored
    )
