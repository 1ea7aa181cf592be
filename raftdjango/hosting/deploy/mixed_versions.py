"""Let machines that run raftdjango 0.9 work with later versions during an upgrade or a rollback.

Later versions derive their certificates from `SECRET`, and reject unencrypted peers. Before a
deploy mixes the two, it therefore takes these steps:

1. Every machine admits unencrypted peers again (see `formats/data_dir/plain_peers.py`). An upgrade
   needs this too, because its last machine may have to return to the previous release.
2. The certificates that a deploy of 0.9 has issued are replaced with the derived certificates. The
   raftnodes and proxies of 0.9 read these files, so they stay in place for a rollback.

A certificate that somebody else has issued is never replaced.
"""

from __future__ import annotations

from itertools import chain, product
from typing import TYPE_CHECKING

from raftdjango.formats.wire.certificate_names import (
    DEPLOY_AUTHORITY,
    is_issued_by,
    is_managed,
    split_certificates,
)
from raftdjango.formats.wire.releases import encrypts
from raftdjango.hosting.deploy.console import errors_of, on_each
from raftdjango.hosting.deploy.remote import installed, mixed_versions, proxy, releases
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from raftdjango.hosting.deploy.console import Console
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.hosting.deploy.remote.mixed_versions import NodeFiles


class MixedVersions:
    """The steps around one deploy. They do nothing if all the versions involved are alike."""

    def __init__(self, machines: Sequence[Machine], release_id: str, console: Console) -> None:
        self._machines = machines
        self._release_id = release_id
        self._console = console
        self._files: dict[str, NodeFiles] = {}
        self._is_upgrade = False

    def prepare(self, skipped: Collection[str]) -> None:
        """Take both steps. Every machine must have built the release."""
        machines = self._machines
        self._is_upgrade = encrypts(machines[0].call(releases.version_of, self._release_id))
        if not self._are_mixed():
            return
        described = on_each(machines, self._describe)
        self._files = {node: files for node, files in described.items() if files}
        if outdated := {node: files for node, files in self._files.items() if _is_outdated(files)}:
            self._announce(outdated.values(), skipped)
            self._replace_certificates(outdated)

    def finish(self) -> None:
        """After a complete upgrade, let the machines reject unencrypted peers without delay."""
        for machine in self._machines:
            if self._is_upgrade and (files := self._files.get(machine.node)):
                with errors_of(machine.node):
                    machine.call(mixed_versions.end_readmission, files["readmission_file"])

    def _are_mixed(self) -> bool:
        found = on_each(self._machines, lambda machine: machine.call(installed.find_versions))
        known = filter(None, chain(*found.values()))
        return any(encrypts(version) != self._is_upgrade for version in known)

    def _announce(self, outdated: Iterable[NodeFiles], skipped: Collection[str]) -> None:
        """Report the first replacement, or raise `OperationAborted` if it would miss a machine."""
        is_first_time = any(
            is_issued_by(_installed_certificate(files), DEPLOY_AUTHORITY) for files in outdated
        )
        if is_first_time and skipped:
            raise OperationAborted(
                "This upgrade replaces the nodes' certificates, which a skipped machine would not "
                "trust. No certificate was replaced, and no service was restarted. Deploy without "
                "--skip. If that machine is lost, first replace it with raftdjango 0.9."
            )
        if is_first_time:
            self._console.warn(
                "The nodes get certificates that are derived from the cluster's secret. If "
                "Prometheus has a copy of CA_FILE, copy that file again after this deploy."
            )

    def _describe(self, machine: Machine) -> NodeFiles | None:
        """Take step 1 with the machine's most relevant release that is later than 0.9, if any."""
        for release_id in (self._release_id, *machine.call(releases.by_importance)):
            if encrypts(machine.call(releases.version_of, release_id)):
                return machine.call(mixed_versions.readmit_and_describe, release_id)
        return None

    def _replace_certificates(self, outdated: Collection[str]) -> None:
        """End each step on all machines before the next, so that they always trust each other."""

        def trust(machine: Machine, files: NodeFiles) -> None:
            _set_authorities(machine, files, split_certificates(files["installed_authorities"]))

        def install(machine: Machine, files: NodeFiles) -> None:
            if machine.node in outdated:
                machine.call(mixed_versions.install_certificate, files)

        def revoke(machine: Machine, files: NodeFiles) -> None:
            listed = split_certificates(files["installed_authorities"])
            _set_authorities(machine, files, [item for item in listed if not is_managed(item)])

        machines = [machine for machine in self._machines if machine.node in self._files]
        for step, machine in product((trust, install, revoke), machines):
            with errors_of(machine.node):
                step(machine, self._files[machine.node])
                machine.call(proxy.reload_if_outdated)  # A raftnode notices new files by itself.


def _installed_certificate(files: NodeFiles) -> str:
    return next(iter(split_certificates(files["installed_certificate"])), "")


def _is_outdated(files: NodeFiles) -> bool:
    certificate = _installed_certificate(files)
    return bool(certificate) and is_managed(certificate) and certificate != files["certificate"]


def _set_authorities(machine: Machine, files: NodeFiles, kept: list[str]) -> None:
    if files["ca_file"]:
        authorities = dict.fromkeys([*kept, *split_certificates(files["authorities"])])
        machine.call(mixed_versions.set_authorities, files["ca_file"], "".join(authorities))
