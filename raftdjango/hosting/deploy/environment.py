"""Decide which environment variables the site gets.

The machines' environment files are the only place where the variables are stored. Each deploy reads
them, applies the changes from the command line, and writes them back. A second developer therefore
needs no copy of the secrets, and a new machine gets them from the others.
"""

from __future__ import annotations

import os
import re
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from django.conf import ENVIRONMENT_VARIABLE

from raftdjango.conf import NODE_ID_VARIABLE, SERVICE_VARIABLE
from raftdjango.hosting.deploy.config import SECRET_VARIABLE
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.text.systemd_quoting import format_assignment
from raftdjango.ops.user_files import read_text

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config

GENERATED_VARIABLES = (SECRET_VARIABLE, "MONITORING_TOKEN", "SECRET_KEY")
PUBLIC_VARIABLES = (NODE_ID_VARIABLE, SERVICE_VARIABLE, ENVIRONMENT_VARIABLE)
HEADER = "# To change a variable on all machines, run 'manage.py raftctl deploy --env NAME'."
"""Don't reword this, although the command is now `raftdjango deploy`. The line identifies saved
files, and a change would restart every raftnode."""
ENV_FILE_LINE = re.compile(
    r"""
    [ \t]*
    (?:
        \#[^\n]*
        | (?P<name>[A-Za-z_][A-Za-z0-9_]*)=
          (?: "(?P<escaped>(?:[^"\\]|\\.)*)" | '(?P<quoted>[^']*)' | (?P<plain>[^\s"'\\]*) )
    )?
    [ \t]* (?:\n|\Z)
    """,
    re.VERBOSE,
)
"""Matches a line that is empty, a comment, or an assignment whose meaning is beyond doubt."""

DOTENV_LINE = re.compile(
    r"""
    [ \t]*
    (?:
        (?:export[ \t]+)? (?P<name>[A-Za-z_][A-Za-z0-9_]*) [ \t]* =
        (?:
            [ \t]* "(?P<escaped>(?:[^"\\]|\\.)*)"
            | [ \t]* '(?P<quoted>[^']*)'
            | (?![^\S\n]*["']) (?P<plain>[^\n]*)
        )
    )?
    [ \t]* (?:\#[^\n]*)? (?:\n|\Z)
    """,
    re.VERBOSE,
)
DOTENV_REFERENCE = re.compile(r"\$\{[^}]*\}")
SHELL_ESCAPE = re.compile(r'\\(["\\`$])')
DOTENV_ESCAPE = re.compile(r"\\['abfnrtv]")


class Environment(NamedTuple):
    """The variables that are the same on all machines."""

    variables: dict[str, str]
    generated: list[str]
    """The names of the secrets that did not exist yet."""

    def for_node(self, node: str) -> dict[str, str]:
        """Return all variables of one machine."""
        return {NODE_ID_VARIABLE: node, **self.variables}


def parse_env_file(text: str, path: str) -> dict[str, str]:
    """Return the variables in a machine's environment file."""
    variables = {}
    position = 0
    while position < len(text):
        match = ENV_FILE_LINE.match(text, position)
        if match is None:
            line_number = text.count("\n", 0, position) + 1
            raise OperationAborted(
                f'Line {line_number} of {path} is not of the form NAME="value". Correct that line.'
            )
        if match["escaped"] is not None:
            variables[match["name"]] = SHELL_ESCAPE.sub(r"\1", match["escaped"])
        elif match["name"]:
            variables[match["name"]] = match["quoted"] or match["plain"] or ""
        position = match.end()
    return variables


def read_saved(path: str | None, removed: Collection[str]) -> dict[str, str]:
    """Return the variables for `--env-file`, which may also be a copy of a machine's own file."""
    if path is None:
        return {}
    text = read_text(Path(path))
    ignored = {*PUBLIC_VARIABLES, *removed}
    variables = parse_dotenv(text, path, is_from_machine=text.startswith(HEADER))
    return {name: value for name, value in variables.items() if name not in ignored}


def copy_variables(names: Sequence[str]) -> dict[str, str]:
    """Return the values that this computer has for the given variables and the settings module."""
    for name in names:
        if "=" in name:
            raise UsageError(
                "--env takes only the name of a variable, because other users can see a command "
                "line. Export the variable in your shell, and pass its name."
            )
        if name == NODE_ID_VARIABLE:
            raise UsageError(f"{name} is set automatically on each machine. Remove it from --env.")
        if name not in os.environ:
            raise UsageError(f"--env names {name}, which is not set. Export it in your shell.")
    return {name: os.environ[name] for name in (ENVIRONMENT_VARIABLE, *names)}


def site_label(config: Config) -> str:
    """Return a name that tells production from staging, which often has the same `NAME`."""
    qualifier = config.domains[0] if config.domains else os.environ.get(ENVIRONMENT_VARIABLE)
    return "-".join(filter(None, [config.name, qualifier]))


def saved_header(config: Config) -> str:
    """Return the first line of a file in which `raftdjango secrets` saves this site's secrets."""
    return f"# The secrets of {site_label(config)}, for the --env-file option."


def is_saved_for(path: str | None, config: Config) -> bool:
    """Return whether a file has this site's saved secrets, or is a copy of its machines' file."""
    if path is None:
        return False
    lines = read_text(Path(path)).splitlines()
    module_line = format_assignment(ENVIRONMENT_VARIABLE, os.environ[ENVIRONMENT_VARIABLE])
    return saved_header(config) in lines or {HEADER, module_line} <= set(lines)


def check_keeps_secrets(
    installed: Mapping[str, str], copied: Mapping[str, str], named: Collection[str]
) -> None:
    """Reject a change to a generated secret unless `--env` has named it.

    The file for `--env-file` may be outdated, or belong to development or to another site.
    """
    for name in GENERATED_VARIABLES:
        if name in copied and name not in named and installed.get(name) not in {None, copied[name]}:
            raise OperationAborted(
                f"--env-file would replace the site's {name}, so the file may be outdated or "
                "belong to another site. Nothing was changed. To keep the secret, remove it from "
                f"the file. To change it, export the new value and add: --env {name}"
            )


def format_env_file(variables: Mapping[str, str]) -> str:
    """Return the text of an environment file."""
    lines = [format_assignment(name, value) for name, value in variables.items()]
    return "\n".join([HEADER, *lines, ""])


def secret_values(variables: Mapping[str, str]) -> list[str]:
    """Return the values that must not be displayed."""
    return [value for name, value in variables.items() if name not in PUBLIC_VARIABLES]


def differing_names(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    """Return the variables that differ, apart from the node's id."""
    return sorted({name for name, _ in first.items() ^ second.items()} - {NODE_ID_VARIABLE})


def describe_partly_set(
    installed: Mapping[str, Mapping[str, str]], named: Collection[str]
) -> dict[str, str]:
    """Return a warning for each variable whose addition or removal has missed a machine."""
    existing = {node: variables for node, variables in installed.items() if variables}
    warnings = {}
    for name in sorted(set().union(*existing.values()) - {*named, *PUBLIC_VARIABLES}):
        nodes = [node for node in existing if name in existing[node]]
        if len(nodes) < len(existing):
            warnings[name] = (
                f"{name} is set only on {', '.join(nodes)}, and will be copied to the other "
                f"machines. To remove it instead, add: --unset-env {name}"
            )
    return warnings


def merge(
    installed: Mapping[str, Mapping[str, str]],
    *,
    copied: Mapping[str, str],
    removed: Collection[str],
) -> Environment:
    """Combine the variables that each node has installed with the operator's changes."""
    variables: dict[str, str] = {}
    source_nodes: dict[str, str] = {}
    ignored = {NODE_ID_VARIABLE, *copied, *removed}
    for node, node_variables in installed.items():
        for name, value in node_variables.items():
            if name in ignored:
                continue
            source_nodes.setdefault(name, node)
            if variables.setdefault(name, value) != value:
                raise OperationAborted(
                    f"The variable {name} has different values on {source_nodes[name]} and {node}. "
                    f"Set it to the correct value on your computer, and add --env {name}."
                )
    variables.update(copied)
    # A site that exists already has its secrets, possibly as defaults in its settings.
    is_new_site = not any(installed.values())
    generated = [name for name in GENERATED_VARIABLES if is_new_site and name not in variables]
    for name in generated:
        variables[name] = secrets.token_urlsafe(48)
    return Environment(dict(sorted(variables.items())), generated)


def parse_dotenv(text: str, path: str, *, is_from_machine: bool = False) -> dict[str, str]:
    """Return the variables in a file's text. Only systemd has read a machine's file.

    Values are quoted as in the machines' files, so that saved secrets are restored exactly. A value
    that shells and dotenv libraries read differently is an error. No message includes a value.

    python-dotenv cannot be a dependency, because it hides the module of django-dotenv, which a
    project's manage.py may import. It also keeps the backslash with which a saved secret escapes
    `$`.
    """
    variables = {}
    position = 0
    while position < len(text):
        match = DOTENV_LINE.match(text, position)
        if match is None or "\0" in match[0]:
            line_number = text.count("\n", 0, position) + 1
            raise OperationAborted(
                f'Line {line_number} of {path} is not of the form NAME="value". Correct that line.'
            )
        position = match.end()
        if name := match["name"]:
            variables[name] = _value(match)
            if not is_from_machine:
                _reject_ambiguous_value(match, f"{name} in {path}")
    return variables


def _value(match: re.Match[str]) -> str:
    if match["escaped"] is not None:
        return SHELL_ESCAPE.sub(r"\1", match["escaped"])
    if match["quoted"] is not None:
        return match["quoted"]
    return re.sub(r"\s#.*", "", match["plain"]).strip()


def _reject_ambiguous_value(match: re.Match[str], subject: str) -> None:
    unescaped = SHELL_ESCAPE.sub(" ", match["escaped"] or "")
    if DOTENV_REFERENCE.search(unescaped or _value(match)):
        raise OperationAborted(
            f"{subject} contains ${{...}}, which the deploy does not expand. If you meant another "
            "variable, write out its value. Otherwise, use double quotes, and write $ as \\$."
        )
    if DOTENV_ESCAPE.search(unescaped) or "\\\\" in (match["quoted"] or ""):
        raise OperationAborted(
            f"{subject} contains a backslash that may or may not be an escape. Put the value in "
            "double quotes. Write a backslash as \\\\, and start a new line instead of writing \\n."
        )
