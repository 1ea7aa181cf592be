"""Builds the TLS contexts of server and client, and puts their failures into words.

Certificates are renewed while nodes run, so each new connection uses the files as they are then.
"""

from __future__ import annotations

import contextlib
import logging
import os
import ssl
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

import certifi

from raftdjango.node.errors import StartupError
from raftdjango.node.link.direct import create_default_context

if TYPE_CHECKING:
    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

HANDSHAKE = b"\x16"
"""The first byte that a TLS client sends. No HTTP request begins with it."""
EXPIRES_SOON = timedelta(days=14)

_UNTRUSTED = "Set RAFTDJANGO['CA_FILE'] on this machine to the authority that has signed it"
_OTHER_HOST = "Make a certificate for the host in its URL, or correct NODES"
_REMEDIES = {
    9: "Check the clocks of the machines",
    10: "Renew it, or its authority if that has expired",
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _UNTRUSTED),
    **dict.fromkeys((62, 64), _OTHER_HOST),
}
"""What to do about a certificate, by OpenSSL's `X509_V_ERR_` number."""
_MALFORMED = "Make the authority and the certificates anew, for example with manage.py raftcerts"
_NOT_TLS = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"}
"""OpenSSL's reasons, in its various versions, when the answer to a handshake is plain text."""


class UnusableFile(OSError):
    """A certificate, a key or a file of authorities cannot be loaded."""


def explain(error: ssl.SSLError) -> str:
    """Say why a handshake with a peer has failed, and what to do."""
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = _REMEDIES.get(error.verify_code, _MALFORMED)
        return f"its certificate is refused ({error.verify_message.rstrip('.')}). {remedy}"
    if getattr(error, "reason", "") in _NOT_TLS:
        return (
            "it speaks plain HTTP, and was called at an https address. Give it that address in "
            "its own NODES and set its RAFTDJANGO['CERT_FILE'], or correct NODES here"
        )
    return f"the TLS connection failed ({getattr(error, 'reason', None) or error})"


def client_context(ca_file: str) -> ssl.SSLContext:
    """Return a context that trusts the authorities in `ca_file`, or else certifi's."""
    path = str(ca_file) or certifi.where()
    return _client_context(path, _version(path))


@lru_cache(maxsize=2)
def _client_context(path: str, version: object) -> ssl.SSLContext:
    try:
        return create_default_context(cafile=path)
    except OSError as error:
        reason = (
            "it has no certificate as PEM" if isinstance(error, ssl.SSLError) else error.strerror
        )
        raise UnusableFile(f"RAFTDJANGO['CA_FILE'], {path}, cannot be used: {reason}") from error


def _version(path: str) -> object:
    """Return a value that changes when the file is rewritten, replaced or made readable."""
    try:
        facts = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns


class Validity(NamedTuple):
    """How a peer with this machine's `CA_FILE` would judge this machine's certificate."""

    until: datetime | None = None
    """When the certificate expires, or None if it is refused."""
    fault: str = ""

    def seconds_left(self) -> int:
        """Return for how long peers will still accept the certificate."""
        return max(0, int((self.until - datetime.now(UTC)).total_seconds())) if self.until else 0

    def warning(self) -> str:
        """Return the fault, or a reminder to renew the certificate, or "" if all is well."""
        if self.until and self.seconds_left() < EXPIRES_SOON.total_seconds():
            return f"its certificate expires at {self.until:%Y-%m-%d %H:%M} UTC. Renew it"
        return self.fault


class ServerCertificate:
    """This node's certificate and key, which it reads again whenever one of the files changes."""

    def __init__(self, settings: Settings) -> None:
        """Load the files, or raise `StartupError`."""
        self._settings = settings
        self._files = str(settings.cert_file), str(settings.key_file or settings.cert_file)
        self._versions = [_version(path) for path in self._files]
        try:
            self._context = _server_context(*self._files)
        except UnusableFile as error:
            reason = f"{error}."
            if isinstance(error.__cause__, FileNotFoundError):
                # Settings usually make the names of these files from the node id.
                reason += (
                    f" Copy the file there, or if this machine is not {settings.node_id}, set "
                    "RAFTDJANGO_NODE_ID to its id."
                )
            raise StartupError(reason) from error

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. Call this on the event loop only."""
        versions = [_version(path) for path in self._files]
        if versions != self._versions:
            self._versions = versions
            try:
                self._context = _server_context(*self._files)
            except UnusableFile as error:
                # A renewal may have replaced only the first of the two files so far.
                logger.warning("%s. The certificate that was read before stays in use.", error)
            else:
                self.log()
        return self._context

    def log(self) -> None:
        """Log until when the certificate is valid, or why peers will refuse it."""
        validity, name = self.validity(), self._settings.node_id
        if warning := validity.warning():
            logger.warning("Node %s speaks TLS, but %s.", name, warning)
        else:
            until = f"{validity.until:%Y-%m-%d}"
            logger.info("Node %s speaks TLS with %s, valid until %s.", name, self._files[0], until)

    def validity(self) -> Validity:
        """Judge the certificate in use by a handshake in memory, as a peer would make it."""
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        host = urlsplit(self._settings.url).hostname
        try:
            client = client_context(self._settings.ca_file).wrap_bio(back, there, False, host)  # noqa: FBT003
            server = self._context.wrap_bio(there, back, server_side=True)
            for side in (client, server) * 3:  # No version of TLS needs more round trips.
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            return Validity(fault=explain(error))
        except UnusableFile as error:
            return Validity(fault=str(error))
        until = ssl.cert_time_to_seconds(str((client.getpeercert() or {})["notAfter"]))
        return Validity(datetime.fromtimestamp(until, UTC))


def _server_context(cert_file: str, key_file: str) -> ssl.SSLContext:
    def no_password() -> str:
        # Without this callback OpenSSL would ask at the terminal, and the node would hang.
        raise UnusableFile(f"The key in {key_file} is encrypted. Store it without a password")

    for setting, path in (("CERT_FILE", cert_file), ("KEY_FILE", key_file)):
        try:
            open(path, "rb").close()  # noqa: PTH123 - `ssl` does not say which file it lacks.
        except OSError as error:
            reason = f"RAFTDJANGO['{setting}'], {path}, cannot be read: {error.strerror}"
            raise UnusableFile(reason) from error
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(cert_file, key_file, no_password)
    except UnusableFile:
        raise
    except OSError as error:
        raise UnusableFile(
            f"{cert_file} and {key_file} are not a certificate and its key, both as PEM "
            f"({getattr(error, 'reason', None) or error.strerror}). Check "
            "RAFTDJANGO['CERT_FILE'] and KEY_FILE"
        ) from error
    return context
