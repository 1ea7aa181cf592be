"""Add, replace, move or remove machines without changing the site's code.

Someone who replaces a machine in a hurry may have any commit checked out. `--machines-only`
therefore takes the code from a machine that runs the site, which keeps each release's archive.

* If the addresses stay the same, the new machine builds that release, and the others keep it.
* Otherwise, every machine needs other settings, because the list of machines is itself in the code.
  They get a release that has the running code and packages, and only that list from the checkout.

A deploy that would change both the machines and the code asks which of the two is meant.
"""

from __future__ import annotations

import ast
import base64
import hashlib
import io
import json
import tarfile
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftdjango import __version__
from raftdjango.hosting.deploy import retained, rollback_variables
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.environment import PUBLIC_VARIABLES
from raftdjango.hosting.deploy.remote import releases
from raftdjango.integration.migration_analysis.reports import abbreviate
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from pathlib import Path

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.records import Build, Installation, Release
    from raftdjango.hosting.deploy.remote.survey import MachineState
    from raftdjango.hosting.deploy.request import DeployRequest

DESCRIPTION_SUFFIX = " with other machines"
CHOICES = {
    "--machines-only": "Change only the machines, and keep the running code.",
    "--machines-and-code": "Also install your checkout on all machines.",
}
_CHECKOUT_ADVICE = (
    "The site was not changed. Check out the commit that the site runs, repeat any edit of the "
    "machines, and deploy with --machines-and-code instead."
)


@dataclass
class MachineChanges:
    """The machines in the settings, compared with those of the release that the site runs."""

    config: Config
    console: Console
    machines: Sequence[Machine]
    states: Mapping[str, MachineState]
    checkout_root: Path
    archive: Path
    """The code to upload."""

    def ask(self, request: DeployRequest, release_id: str) -> DeployRequest:
        """Return the request with the operator's choice, if the packed checkout has other code."""
        if request.raftnodes_only or request.machines_and_code:
            return request
        running = self._running_builds()
        if not self._has_changed(running.values(), release_id):
            return request
        if not (difference := self._describe_code_change(*next(iter(running.items())))):
            return request
        self.console.warn(f"This deploy changes the site's machines. {difference}")
        if request.dry_run:
            self.console.say(f"Would ask what to change. In a script, add {' or '.join(CHOICES)}.")
            return request
        flag = self.console.choose("What should this deploy change?", CHOICES)
        return replace(request, machines_only=flag == "--machines-only")

    def _running_builds(self) -> dict[Machine, Build]:
        members = [item for item in self.machines if self.states[item.node]["has_web_server"]]
        builds = on_each(members, lambda machine: machine.call(releases.current_build))
        return {machine: build for machine in members if (build := builds[machine.node])}

    def _has_changed(self, builds: Collection[Build], release_id: str) -> bool:
        if not builds or any(build["release"]["id"] == release_id for build in builds):
            return False
        is_any_new = not all(state["has_raftnode"] for state in self.states.values())
        return is_any_new or not any(retained.has_machines(item, self.config) for item in builds)

    def _describe_code_change(self, machine: Machine, build: Build) -> str | None:
        running = build["release"]["description"]
        if not (code := _download(machine, build)):
            return f"The site runs {running}, which cannot be compared with your checkout."
        before = _read_files(self._with_new_machines(code, build))
        after = _read_files(self.archive.read_bytes())
        names = {name for name, _ in before.items() ^ after.items()}
        if changed := sorted(name for name in names if not _is_same_program(name, before, after)):
            return f"These files differ from {running}, which the site runs: {abbreviate(changed)}."
        return None

    def keep_code(
        self, nodes: Sequence[str], variables: Mapping[str, str]
    ) -> tuple[dict[str, Release], str]:
        """Put the running code in the archive. Return each node's release, and its packages."""
        machine, build = self._choose_build()
        release = build["release"].copy()
        code = release["version"] == __version__ and _download(machine, build)
        if not code:
            raise OperationAborted(
                f"Release {release['id']} was built by raftdjango {release['version']}, so this "
                f"version cannot copy it. Nothing was changed. Check out {release['description']}, "
                "install its requirements, repeat any edit of the machines, and deploy without "
                "--machines-only."
            )
        if not retained.has_machines(build, self.config):
            code = self._with_new_machines(code, build)
            inputs = json.dumps([release["id"], self.config.nodes])
            release["id"] = hashlib.sha256(inputs.encode()).hexdigest()[:12]
            description = release["description"].removesuffix(DESCRIPTION_SUFFIX)
            release["description"] = description + DESCRIPTION_SUFFIX
        self.archive.write_bytes(code)
        # The settings module belongs to the code, and the checkout may have renamed it.
        own = {key: text for key, text in release["environment"].items() if key in PUBLIC_VARIABLES}
        release_by_node = {
            node: rollback_variables.with_variables(release, {**variables, **own}, node)
            for node in nodes
        }
        return release_by_node, build["packages"]

    def _choose_build(self) -> tuple[Machine, Build]:
        running = list(self._running_builds().items())
        if not running:
            raise OperationAborted(
                "None of these machines has run the site, so there is no code to keep. Deploy "
                "without --machines-only."
            )
        # After an interruption, some machines already run the release with the new list.
        updated = [item for item in running if retained.has_machines(item[1], self.config)]
        candidates = updated or running
        if len({build["release"]["id"] for _, build in candidates}) > 1:
            raise OperationAborted(
                "The machines run different releases, so it is unclear which code to keep. Nothing "
                "was changed. Check out the commit that you want, and deploy with "
                "--machines-and-code instead."
            )
        return candidates[0]

    def _with_new_machines(self, code: bytes, build: Build) -> bytes:
        """Return an archive in which the settings have the checkout's lists of machines."""
        hosts = [(urlsplit(url).hostname or "").encode() for url in build["layout"]["nodes"]]
        result = io.BytesIO()
        with (
            tarfile.open(fileobj=io.BytesIO(code)) as old,
            tarfile.open(fileobj=result, mode="w:gz", compresslevel=6) as new,
        ):
            for entry in old:
                content = _read_entry(old, entry)
                path = self.checkout_root / entry.name
                is_settings = path.suffix == ".py" and all(host in content for host in hosts)
                if is_settings and path.is_file():
                    content = copy_machines(path.read_bytes(), content, self.config.nodes)
                    entry.size = len(content)
                new.addfile(entry, io.BytesIO(content))
        return result.getvalue()


def check_installed(installations: Iterable[Installation], config: Config) -> None:
    """Raise `OperationAborted` unless the running code has taken over the list of machines."""
    if not all(retained.has_machines(item, config) for item in installations):
        raise OperationAborted(
            "The list of machines cannot be copied into the running code, because it is computed "
            f"or has moved. {_CHECKOUT_ADVICE}"
        )


def check_staged(machine: Machine, release_id: str, config: Config) -> None:
    """Raise `OperationAborted` if the deploy's checks have used settings of other code."""
    build = machine.call(releases.find_build, release_id)
    assert build is not None
    if not retained.has_services(build, config, machine):
        raise OperationAborted(
            "Your settings have other ports, domains or databases than the running code. "
            f"{_CHECKOUT_ADVICE}"
        )


def copy_machines(source: bytes, target: bytes, nodes: Collection[str]) -> bytes:
    """Copy each dictionary that is keyed by node id, such as `machines`, between Python files."""
    new_spans = _find_machines(source, nodes)
    old_spans = _find_machines(target, nodes)
    if len(new_spans) == len(old_spans):
        for new, old in reversed(list(zip(new_spans, old_spans, strict=True))):
            target = target[: old.start] + source[new] + target[old.stop :]
    return target


def _find_machines(text: bytes, nodes: Collection[str]) -> list[slice]:
    # The columns of a syntax tree count the bytes of a line, after any byte order mark.
    body = text.removeprefix(b"\xef\xbb\xbf")
    line_starts = [*accumulate(map(len, body.splitlines(keepends=True)), initial=0)]
    shift = len(text) - len(body)
    spans = []
    for item in ast.walk(_parse(body) or ast.Pass()):
        if isinstance(item, ast.Dict) and _is_keyed_by(item, nodes):
            assert item.end_lineno
            assert item.end_col_offset
            start = line_starts[item.lineno - 1] + item.col_offset
            stop = line_starts[item.end_lineno - 1] + item.end_col_offset
            spans.append(slice(shift + start, shift + stop))
    return sorted(spans, key=lambda span: span.start)


def _is_keyed_by(dictionary: ast.Dict, nodes: Collection[str]) -> bool:
    keys = {key.value for key in dictionary.keys if isinstance(key, ast.Constant)}
    return not keys.isdisjoint(nodes)


def _parse(text: bytes) -> ast.Module | None:
    try:
        return ast.parse(text)
    except (SyntaxError, ValueError):
        return None


def _is_same_program(name: str, before: Mapping[str, bytes], after: Mapping[str, bytes]) -> bool:
    """Return whether a file differs only in its layout, which a longer list may have changed."""
    if not (name.endswith(".py") and name in before and name in after):
        return False
    old, new = _parse(before[name]), _parse(after[name])
    return old is not None and new is not None and ast.dump(old) == ast.dump(new)


def _download(machine: Machine, build: Build) -> bytes:
    """Return a release's archive. It is empty if raftdjango 0.9 has built the release."""
    code = bytearray()
    with errors_of(machine.node):
        while chunk := machine.call(releases.read_archive, build["release"]["id"], len(code)):
            code += base64.b64decode(chunk)
    return bytes(code)


def _read_files(code: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(code)) as archive:
        return {item.name: item.linkname.encode() + _read_entry(archive, item) for item in archive}


def _read_entry(archive: tarfile.TarFile, entry: tarfile.TarInfo) -> bytes:
    file = archive.extractfile(entry) if entry.isfile() else None
    return file.read() if file else b""
