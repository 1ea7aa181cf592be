"""Change the files that let raftdjango 0.9 work with later versions. See the deploy's module."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, TypedDict, cast

from . import durable, releases
from .system import parse_json, progress, run

if TYPE_CHECKING:
    from .site import Site


class NodeFiles(TypedDict):
    """The output of `raftcerts --mixed-versions`. Certificates and keys are in PEM format."""

    readmission_file: str
    ca_file: str
    cert_file: str
    key_file: str
    installed_authorities: str
    installed_certificate: str
    authorities: str
    certificate: str
    key: str


def readmit_and_describe(site: Site, release_id: str) -> NodeFiles:
    """Admit unencrypted peers, and return the node's installed and derived certificates."""
    build = releases.find_build(site, release_id)
    assert build is not None
    result = releases.run_command(site, build["release"], ["raftcerts", "--mixed-versions"])
    return cast("NodeFiles", parse_json(result.stdout))


def end_readmission(site: Site, path: str) -> None:
    """Let the raftnode reject unencrypted peers as soon as no member needs them."""
    run(["rm", "-f", "--", path], user=site.name)


def set_authorities(site: Site, path: str, certificates: str) -> None:
    """Replace the file of trusted authorities."""
    durable.write_text(Path(path), certificates)


def install_certificate(site: Site, files: NodeFiles) -> None:
    """Install the derived private key and certificate."""
    progress("Replacing the node's TLS certificate.")
    # The certificate comes last, so that the next deploy repeats an interrupted replacement.
    durable.write_text(Path(files["key_file"]), files["key"], mode=0o640, group_of=site.name)
    durable.write_text(Path(files["cert_file"]), files["certificate"])
