"""Ask before a deploy that changes the machines also changes the code.

Someone who replaces a machine in a hurry may forget that the deploy installs the checkout on all
machines. The release id cannot reveal that, because the list of machines is itself in the code.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdjango.hosting.deploy.console import errors_of
from raftdjango.hosting.deploy.remote import releases
from raftdjango.migration_analysis.reports import abbreviate
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Build
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest
    from raftdjango.hosting.deploy.source import Checkout


def confirm(
    checkout: Checkout,
    release_id: str,
    config: Config,
    request: DeployRequest,
    console: Console,
    machines: Sequence[Machine],
    states: Mapping[str, MachineState],
) -> None:
    """Ask if the deploy adds, replaces, moves or removes a machine, and also changes the code."""
    members = [machine for machine in machines if states[machine.node]["has_web_server"]]
    build = _find_running_build(members)
    if request.raftnodes_only or build is None or build["release"]["id"] == release_id:
        return
    urls = _node_urls(config)
    earlier_urls = set(build["layout"]["nodes"])
    if (len(members), earlier_urls) == (len(machines), urls):
        return
    names = _names_in_settings(config.nodes, urls | earlier_urls)
    if problem := _describe_code_change(checkout, build["release"]["description"], names):
        console.warn(
            "This deploy changes the site's machines, but it also installs your checkout on all "
            f"of them. {problem}"
        )
        if not request.dry_run:
            console.confirm("Change both the machines and the code?")


def _find_running_build(members: Sequence[Machine]) -> Build | None:
    if not members:
        return None
    machine = members[0]
    with errors_of(machine.node):
        history = machine.call(releases.history)
        return machine.call(releases.find_build, history[0]) if history else None


def _node_urls(config: Config) -> set[str]:
    return {url.rstrip("/") for url in config.nodes.values()}


def _names_in_settings(nodes: Iterable[str], urls: Iterable[str]) -> list[str]:
    hosts = [urlsplit(url).hostname or url for url in urls]
    return hosts + [f"{quote}{node}{quote}" for node in nodes for quote in "'\""]


def _describe_code_change(checkout: Checkout, running: str, names: list[str]) -> str | None:
    """Return how the code differs from the running release's, or None if it does not."""
    match = re.fullmatch(r"commit (\w+)", running)
    try:
        paths = match and _changed_files(checkout, match[1], names)
    except OperationAborted:  # The commit may exist only in a colleague's clone.
        paths = None
    if not match or paths is None:
        return (
            f"The site runs {running}, which Git cannot compare with your checkout. To change only "
            "the machines, deploy the same files as last time, and edit only the machines."
        )
    if not paths:
        return None
    return (
        f"These files differ from {running}, which the site runs: {abbreviate(paths)}. To change "
        f"only the machines, run 'git stash && git switch --detach {match[1]}', repeat any edit "
        "of the machines in the settings, and deploy again."
    )


def _changed_files(checkout: Checkout, commit: str, names: list[str]) -> list[str]:
    """Return the files that differ from a commit, unless every changed line names a machine."""
    diff = ["--literal-pathspecs", "diff", "--no-renames", "--no-color", "--no-ext-diff"]
    mention = re.compile(rf"(?<![\w.-])({'|'.join(map(re.escape, names))})(?![\w.-])")

    def changes_only_machines(path: str) -> bool:
        hunks = checkout.git(*diff, "--unified=0", commit, "--", path).partition("\n@@")[2]
        # A formatter may have moved the setting's name and its brackets to lines of their own.
        lines = re.findall(r"(?m)^[+-](?!\W*(?:machines|NODES|SSH)?\W*$)(.*)", hunks)
        return bool(lines) and all(map(mention.search, lines))

    paths = checkout.git(*diff, "--name-only", "-z", commit, "--").split("\0")[:-1]
    return [path for path in paths if not (path.endswith(".py") and changes_only_machines(path))]
