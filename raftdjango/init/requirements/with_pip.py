"""Plan the changes for a project that has requirements files, or no list of packages at all."""

from collections.abc import Iterator
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from raftdjango.init.requirements import environment, wheels
from raftdjango.init.requirements.needs import Needs, with_extras
from raftdjango.init.requirements.plan import RequirementsPlan
from raftdjango.ops.packages.requirements_files import (
    RequirementsFile,
    find,
    listed,
    read_with_includes,
)


def plan_new_file(needs: Needs) -> RequirementsPlan:
    if not environment.is_virtual():
        return _ask_to_add(
            needs,
            "The project has no requirements file, and no virtual environment is active. List the "
            "project's packages in requirements.txt, including these:",
        )
    file = RequirementsFile(needs.directory / "requirements.txt", b"")
    for line in environment.freeze(needs.directory):
        file.append(line)
    _edit(needs, [file])
    return _plan_for(needs, [file])


def plan(needs: Needs, deploy_path: Path) -> RequirementsPlan:
    files = read_with_includes(deploy_path)
    if any(file.is_generated or file.has_hashes for file in files):
        return _plan_compiled(needs, files)
    _edit(needs, files)
    return _plan_for(needs, files)


def _plan_compiled(needs: Needs, files: list[RequirementsFile]) -> RequirementsPlan:
    if is_complete(needs, files):
        return _plan_for(needs, files)
    name = needs.relative(files[0].path)
    source = files[0].path.with_suffix(".in")
    if not source.is_file() or any(file.has_hashes for file in files):
        return _ask_to_add(
            needs,
            f"{name} is generated or contains hashes, so it cannot be edited safely. Add these "
            "lines to its source, and generate the file again:",
        )
    # The options of the project's compiler are unknown. With the same lines in both files, the
    # requirements work now and after the next compilation.
    sources = read_with_includes(source)
    _edit(needs, sources)
    _edit(needs, files)
    result = _plan_for(needs, [*files, *sources])
    result.reminders.append(
        f"Compile {name} again to pin the new packages. The paths to vendor/ must stay relative."
    )
    return result


def is_complete(needs: Needs, files: list[RequirementsFile]) -> bool:
    """Return whether generated files, which may omit the names of extras, list every package."""
    base = environment.dependencies("raftdjango")
    of_extras = {
        dependency.name
        for dependency in environment.dependencies("raftdjango", needs.extras)
        if dependency not in base
    }
    for line, requirement in find(files, "raftdjango"):
        if wheels.RAFTDJANGO.stem in line.text:
            names = set() if needs.extras <= requirement.extras else of_extras
            return all(find(files, name) for name in needs.names | names)
    return False


def _ask_to_add(needs: Needs, instruction: str) -> RequirementsPlan:
    return needs.manual_plan([instruction, *(f"    {line}" for line in needs.lines())])


def _plan_for(needs: Needs, files: list[RequirementsFile]) -> RequirementsPlan:
    return RequirementsPlan(
        needs.relative(files[0].path),
        edits={file.path: file.encode() for file in files if file.is_changed},
        actions=[*needs.vendor_actions(), *needs.install_actions(_constraints(files))],
        notes=[note for file in files for note in _describe_untested_versions(needs, file)],
    )


def _describe_untested_versions(needs: Needs, file: RequirementsFile) -> Iterator[str]:
    """Report the lines that exclude an installed version. Only the developer knows which is right.

    For example, `wagtail start` requires the newest Django even if this Python cannot run it.
    """
    to_install = {canonicalize_name(package.name) for package in needs.missing_packages()}
    mismatches = []
    for _, requirement in listed([file]):
        if canonicalize_name(requirement.name) in to_install:
            continue  # The plan installs a version that the file allows.
        version = environment.installed_version(requirement.name)
        applies = not requirement.marker or requirement.marker.evaluate()
        if version and applies and not requirement.specifier.contains(version, prereleases=True):
            mismatches.append(f"{requirement.name} {version} instead of {requirement.specifier}")
    if mismatches:
        yield (
            f"Your environment does not match {needs.relative(file.path)}, so a deploy would "
            f"fail or install untested versions. You have {'; '.join(mismatches)}. "
            "Before you deploy, either write your versions into that file or install its versions."
        )


def _constraints(files: list[RequirementsFile]) -> list[str]:
    constraints = []
    for _, requirement in listed(files):
        if requirement.specifier and canonicalize_name(requirement.name) != "django":
            requirement.extras = set()  # pip rejects extras in constraints.
            constraints.append(str(requirement))
    return constraints


def _edit(needs: Needs, files: list[RequirementsFile]) -> None:
    shared = _shared_file(files)
    if not find(files, "django"):
        shared.append(f"Django=={environment.django_version()}")
    for wheel in needs.vendored:
        if not find(files, wheel.name):
            shared.append(wheel.path)
        for line, requirement in find(files, wheel.name):
            line.content = with_extras(wheel.path, requirement.extras | needs.extras_of(wheel))
    for package in needs.packages:
        _add_package(files, shared, package)
    for dependency in environment.dependencies("raftdjango", needs.extras):
        _resolve_conflict(files, dependency)


def _shared_file(files: list[RequirementsFile]) -> RequirementsFile:
    """Return the file that both development and production are most likely to include."""
    by_name = [file for file in files if file.path.stem in ("base", "common")]
    with_django = [file for file in files if find([file], "django")]
    return [*by_name, *with_django, *files][0]


def _add_package(
    files: list[RequirementsFile], shared: RequirementsFile, package: Requirement
) -> None:
    found = find(files, package.name)
    if not found:
        shared.append(str(package))
    for line, requirement in found:
        if not requirement.url and not package.extras <= requirement.extras:
            requirement.extras |= package.extras
            line.content = str(requirement)


def _resolve_conflict(files: list[RequirementsFile], dependency: Requirement) -> None:
    """Update a pin that raftdjango does not support.

    Installing raftdjango upgrades such a package on the developer's computer, so the conflict
    would otherwise go unnoticed until the deploy.
    """
    installed = []
    replacement = dependency.specifier
    if environment.is_installed(dependency):
        installed = [str(environment.installed_version(dependency.name))]
        replacement = SpecifierSet(f"=={installed[0]}")
    for line, requirement in find(files, dependency.name):
        combined = requirement.specifier & dependency.specifier
        bounds = [specifier.version.removesuffix(".*") for specifier in combined]
        if not any(combined.filter([*bounds, *installed], prereleases=True)):
            requirement.specifier = replacement
            line.content = str(requirement)
