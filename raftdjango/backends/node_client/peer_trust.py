"""Decides whether a connection to a raftnode is encrypted, and which certificates it accepts.

* For an `http://` URL, a peer uses TLS nevertheless, and trusts only the CAs that are derived from
  `SECRET` and `SECRET_FALLBACKS`. It does not compare the host, because anyone with the secret
  could sign a certificate for any host. Only a cluster on loopback addresses stays unencrypted.
* For an `https://` URL, a client verifies the host, and also trusts the CAs in `CA_FILE`.
"""

from __future__ import annotations

import ipaddress
import os
import ssl
from functools import lru_cache
from ssl import create_default_context  # An app may replace the module's attribute later.
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import certifi

from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.wire import certificate_names
from raftdjango.formats.wire.certificate_names import DEPLOY_AUTHORITY, is_issued_by, is_managed

if TYPE_CHECKING:
    from raftdjango.conf import Settings


class UnusableFile(OSError):
    """A certificate, private key or CA file cannot be loaded."""


def is_loopback(host: str) -> bool:
    """Return whether `host` is "localhost" or a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def stays_plain(settings: Settings, *urls: str) -> bool:
    """Return whether the nodes and these `http://` URLs are all on this machine.

    A node with a secret is never reached in plain text through a tunnel that ends on loopback.
    """
    hosts = (urlsplit(url).hostname or "" for url in (*urls, *settings.nodes.values()))
    return not settings.secret or all(map(is_loopback, hosts))


def derived_context(settings: Settings) -> ssl.SSLContext:
    """Return the client context for an `http://` URL."""
    return _context(settings.secrets, "", None, trusts_deploys=False)


def client_context(settings: Settings) -> ssl.SSLContext:
    """Return the client context for an `https://` URL."""
    path = str(settings.ca_file) or (certifi.where() if _may_use_public_ca(settings) else "")
    trusts_deploys = plain_peers.are_admitted(settings.data_dir)
    return _context(settings.secrets, path, file_version(path), trusts_deploys=trusts_deploys)


def _may_use_public_ca(settings: Settings) -> bool:
    """Return whether the nodes have certificates of their own, or stand behind TLS proxies."""
    is_proxied = bool(settings.listen) and is_loopback(settings.listen_address[0])
    return is_proxied or bool(settings.cert_file) or not settings.secret


@lru_cache(maxsize=4)
def _context(
    secrets: tuple[str, ...], path: str, version: object, *, trusts_deploys: bool
) -> ssl.SSLContext:
    from raftdjango.formats.wire.authority import authority_certificates

    trusted = authority_certificates(secrets)
    listed = certificate_names.read_certificates(path)
    # A file that a deploy has written may list the CA of a secret that has since been revoked, and
    # may be deleted while the node is running. The system checks report a wrong path at startup.
    if any(map(is_managed, listed)) or (secrets and version is None):
        path = ""
        trusted += "".join(item for item in listed if _is_kept(item, trusts_deploys=trusts_deploys))
    try:
        return create_default_context(cafile=path or None, cadata=trusted or None)
    except OSError as error:
        if isinstance(error, ssl.SSLError):
            message = f"RAFTDJANGO['CA_FILE'] ({path}) does not contain a PEM certificate."
        else:
            message = f"Cannot read RAFTDJANGO['CA_FILE'] ({path}): {error.strerror}."
        raise UnusableFile(message) from error


def _is_kept(certificate: str, *, trusts_deploys: bool) -> bool:
    if is_issued_by(certificate, DEPLOY_AUTHORITY):
        return trusts_deploys  # A replica is upgraded while the members still have these.
    return not is_managed(certificate)


def file_version(path: str) -> object:
    """Return a value that changes when the file is rewritten, replaced or made readable."""
    try:
        stat = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns
