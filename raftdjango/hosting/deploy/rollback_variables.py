"""Decide which environment variables a retained release gets.

A variable is often changed or removed because its value was leaked or revoked. So `raftdjango
rollback` keeps the current variables, and an earlier value returns only if the operator names it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import NODE_ID_VARIABLE
from raftdjango.hosting.deploy import environment
from raftdjango.hosting.deploy.config import SECRET_VARIABLE
from raftdjango.hosting.deploy.environment import PUBLIC_VARIABLES
from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.remote.records import Build, Release
    from raftdjango.hosting.deploy.request import DeployRequest

    Variables = Mapping[str, str]


def with_variables(release: Release, variables: Variables, node: str) -> Release:
    """Return a node's release with the given variables."""
    own = {NODE_ID_VARIABLE: node} | dict(sorted(variables.items())) | {NODE_ID_VARIABLE: node}
    return {**release, "environment": own, "env_file": environment.format_env_file(own)}


def keep_current(
    build: Build, current: Variables, request: DeployRequest, console: Console
) -> Variables:
    """Return the current variables, and say how they differ from the release's original values."""
    original = _original_variables(build)
    # The settings module belongs to the code, and may have been renamed since.
    reverted = {*PUBLIC_VARIABLES, *request.reverted_variables}
    variables = {name: value for name, value in current.items() if name not in reverted}
    variables |= {name: original[name] for name in reverted & original.keys()}
    differences = set(environment.differing_names(original, variables))
    differences -= {*request.copied_variables, *request.removed_variables}
    if changed := ", ".join(sorted(differences & variables.keys())):
        console.warn(
            f"These variables have changed since the release was built, and keep their current "
            f"values: {changed}. To undo a faulty change, add: --revert-env NAME"
        )
    if removed := ", ".join(sorted(differences - variables.keys())):
        console.warn(
            f"These variables have been removed since the release was built, and stay unset: "
            f"{removed}. If the release needs a variable, add --revert-env NAME for its earlier "
            "value, or --env NAME for a new value."
        )
    return variables


def check_can_revert(build: Build, name: str, installed: Collection[Variables]) -> None:
    """Raise an error unless it is safe to give a variable the release's original value."""
    if name == SECRET_VARIABLE:
        raise UsageError(
            f"{name} cannot be reverted, because the nodes would reject each other during the "
            "rollback. Remove it from --revert-env."
        )
    expected = {variables.get(name) for variables in (_original_variables(build), *installed)}
    if build["release"]["environment"].get(name) not in expected:
        raise OperationAborted(
            f"An earlier rollback replaced this release's {name}, so its original value may have "
            "been revoked. Nothing was changed. Export the value that you want, and pass "
            f"--env {name} instead of --revert-env."
        )
    if expected == {None}:
        raise UsageError(
            f"--revert-env names {name}, which neither the release nor the machines have. Correct "
            "the name, or omit the option."
        )


def _original_variables(build: Build) -> Variables:
    return next(iter(build.get("earlier_environments", [])), build["release"]["environment"])
