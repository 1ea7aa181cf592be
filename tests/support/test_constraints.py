"""`constraints.txt` locks every package that `make` installs."""

import tomllib

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests import ROOT


def locked_versions() -> list[tuple[str, str]]:
    """Return the name and version on each line. Options and addresses raise an error."""
    versions = []
    for line in (ROOT / "constraints.txt").read_text().splitlines():
        if not line.startswith("#"):
            requirement = Requirement(line)
            (specifier,) = requirement.specifier
            assert specifier.operator == "==", line
            versions.append((canonicalize_name(requirement.name), specifier.version))
    return versions


def test_every_requirement_is_locked_to_a_version_that_it_allows():
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lines = pyproject["build-system"]["requires"] + pyproject["project"]["dependencies"]
    for extra in pyproject["project"]["optional-dependencies"].values():
        lines += [line for line in extra if not line.startswith("raftdjango[")]
    locked = locked_versions()
    for requirement in map(Requirement, lines):
        package = canonicalize_name(requirement.name)
        allowed = [version in requirement.specifier for name, version in locked if name == package]
        assert allowed and all(allowed), f"{requirement} is not locked. Run `make lock`."
