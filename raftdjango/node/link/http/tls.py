"""Creates the server's TLS context, and describes TLS errors.

A node presents the certificate that it derives from `SECRET` (see `formats/wire/authority.py`),
unless the operator has given it a certificate. Such a certificate can be renewed while the node is
running, so each new connection uses the current contents of the files.
`backends/node_client/peer_trust.py` creates the clients' contexts.
"""

from __future__ import annotations

import contextlib
import logging
import os
import ssl
import time
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raftdjango.backends.node_client.peer_trust import UnusableFile, client_context, file_version
from raftdjango.formats.wire.certificate_names import is_own_file
from raftdjango.node.errors import StartupError
from raftdjango.node.link.http.plain import readmission_advice
from raftdjango.utils.advice import OWN_TOOLS

if TYPE_CHECKING:
    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

TLS_HANDSHAKE_BYTE = b"\x16"
"""The first byte that a TLS client sends. No HTTP request begins with it."""
EXPIRY_WARNING_PERIOD = timedelta(days=14)
VERIFICATION_INTERVAL_S = 60.0
"""How often a valid certificate is verified again, for example because its CA may have expired."""

_UNTRUSTED_REMEDY = (
    "Set the same RAFTDJANGO['SECRET'] on every node, and restart any raftnode that was started "
    "with a different value. If the node has a certificate of its own, set RAFTDJANGO['CA_FILE'] "
    "on this machine to the certificate of the issuing authority."
)
_WRONG_HOST_REMEDY = (
    "Use the URL that the node has in its own NODES. If the node has a certificate of its own, "
    "issue that certificate for the host in this URL."
)
_REMEDIES = {
    9: "Check that the clocks on all machines are correct.",
    10: "Renew the node's certificate or the CA certificate, whichever has expired.",
    **dict.fromkeys((2, 7, 18, 19, 20, 21), _UNTRUSTED_REMEDY),
    **dict.fromkeys((62, 64), _WRONG_HOST_REMEDY),
}
"""Advice for each certificate verification error, keyed by OpenSSL's `X509_V_ERR_` code."""
_DEFAULT_REMEDY = (
    "Create a new certificate authority and new certificates, for example with "
    f"'{OWN_TOOLS.command('manage', 'raftcerts', 'DIRECTORY', 'ID')}'."
)
_PLAINTEXT_ERRORS = {"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG"}
"""The errors that different OpenSSL versions report if the server responds in plain text."""


def is_plain_response(error: BaseException) -> bool:
    """Return whether a TLS handshake failed because the server responded in plain text."""
    return isinstance(error, ssl.SSLError) and getattr(error, "reason", "") in _PLAINTEXT_ERRORS


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return a message that explains why a TLS handshake failed and how to fix the problem."""
    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = _REMEDIES.get(error.verify_code, _DEFAULT_REMEDY)
        reason = error.verify_message.rstrip(".")
        return f"The node's certificate could not be verified ({reason}). {remedy}"
    if is_plain_response(error):
        return (
            "The node serves plain HTTP. Check its URL in NODES, and that it has a SECRET. "
            f"{readmission_advice()}"
        )
    return f"The TLS connection failed: {getattr(error, 'reason', None) or error}."


def has_own_certificate(settings: Settings) -> bool:
    """Return whether the node presents a certificate that the operator has provided."""
    return settings.serves_tls and is_own_file(settings.cert_file)


@lru_cache(maxsize=2)
def derived_server_context(secret: str, host: str) -> ssl.SSLContext:
    """Return the context of a node that signs its own certificate."""
    from raftdjango.formats.wire.authority import node_key_pair

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # `ssl` loads only files. Pipes keep the key off the disk, and work even if the disk is full.
    with contextlib.ExitStack() as stack:
        paths = []
        for text in node_key_pair(secret, host):
            read_end, write_end = os.pipe()
            stack.callback(os.close, read_end)
            with os.fdopen(write_end, "w", encoding="ascii") as pipe:
                pipe.write(text)
            paths.append(f"/dev/fd/{read_end}")
        context.load_cert_chain(paths[0], paths[1])
    return context


class Validity(NamedTuple):
    """The result of verifying this machine's certificate against the local `CA_FILE`."""

    until: datetime | None = None
    """The expiration time of the certificate, or None if verification failed."""
    fault: str = ""

    def seconds_left(self) -> int:
        """Return the number of seconds until the certificate expires, or 0 if it is invalid."""
        if self.until is None:
            return 0
        return max(0, int((self.until - datetime.now(UTC)).total_seconds()))

    def warning(self) -> str:
        """Return the verification error or a renewal reminder, or "" if neither applies."""
        if self.until and self.seconds_left() < EXPIRY_WARNING_PERIOD.total_seconds():
            return f"The node's certificate expires at {self.until:%Y-%m-%d %H:%M} UTC. Renew it."
        return self.fault


class ServerCertificate:
    """The certificate and key in the settings, which are reloaded whenever either file changes."""

    def __init__(self, settings: Settings) -> None:
        """Load the files, or raise `StartupError`."""
        self._settings = settings
        self._validity = Validity()
        self._validity_key: object = None
        self._files = str(settings.cert_file), str(settings.key_file or settings.cert_file)
        self._versions = [file_version(path) for path in self._files]
        try:
            self._context = _server_context(*self._files)
        except UnusableFile as error:
            reason = str(error)
            if isinstance(error.__cause__, FileNotFoundError):
                # The file names are usually derived from the node id, which may be wrong.
                reason += (
                    f" Copy the file to that location. If this machine is not {settings.node_id}, "
                    "set RAFTDJANGO_NODE_ID to the correct id instead."
                )
            raise StartupError(reason) from error

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection. Call this on the event loop only."""
        versions = [file_version(path) for path in self._files]
        if versions != self._versions:
            self._versions = versions
            try:
                self._context = _server_context(*self._files)
            except UnusableFile as error:
                # A renewal may have replaced only the first of the two files so far.
                logger.warning("%s The previous certificate remains in use.", error)
            else:
                self.log()
        return self._context

    def log(self) -> None:
        """Log the certificate's expiration date, or a warning if it is invalid or expires soon."""
        validity = self.validity()
        name = self._settings.node_id
        if warning := validity.warning():
            logger.warning("The TLS certificate of node %s needs attention. %s", name, warning)
        else:
            logger.info(
                "Node %s is using the TLS certificate %s, which is valid until %s.",
                name,
                self._files[0],
                f"{validity.until:%Y-%m-%d}",
            )

    def validity(self) -> Validity:
        """Return whether peers can verify the certificate.

        A success is cached, because a handshake takes milliseconds and the status needs it often.
        """
        period = time.monotonic() // VERIFICATION_INTERVAL_S
        key = (self._context, file_version(str(self._settings.ca_file)), period)
        if key != self._validity_key or not self._validity.seconds_left():
            self._validity = self._verify()
            self._validity_key = key
        return self._validity

    def _verify(self) -> Validity:
        """Verify the current certificate as a peer would, using an in-memory TLS handshake."""
        to_server = ssl.MemoryBIO()
        to_client = ssl.MemoryBIO()
        host = urlsplit(self._settings.url).hostname
        try:
            client = client_context(self._settings).wrap_bio(
                to_client, to_server, server_side=False, server_hostname=host
            )
            server = self._context.wrap_bio(to_server, to_client, server_side=True)
            for side in (client, server) * 3:  # Three round trips suffice for every TLS version.
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLError as error:
            return Validity(fault=describe_tls_error(error))
        except UnusableFile as error:
            return Validity(fault=str(error))
        until = ssl.cert_time_to_seconds(str((client.getpeercert() or {})["notAfter"]))
        return Validity(datetime.fromtimestamp(until, UTC))


def _server_context(cert_file: str, key_file: str) -> ssl.SSLContext:
    def no_password() -> str:
        # Without this callback OpenSSL would prompt for a password, and the node would hang.
        raise UnusableFile(f"The key in {key_file} is encrypted. Store it without a password.")

    for setting, path in (("CERT_FILE", cert_file), ("KEY_FILE", key_file)):
        try:
            # Open each file first, because errors from `ssl` do not include the file name.
            open(path, "rb").close()  # noqa: PTH123
        except OSError as error:
            reason = f"Cannot read RAFTDJANGO['{setting}'] ({path}): {error.strerror}."
            raise UnusableFile(reason) from error
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(cert_file, key_file, no_password)
    except UnusableFile:
        raise
    except OSError as error:
        raise UnusableFile(
            f"{cert_file} and {key_file} are not a matching certificate and key in PEM format "
            f"({getattr(error, 'reason', None) or error.strerror}). Check "
            "RAFTDJANGO['CERT_FILE'] and RAFTDJANGO['KEY_FILE']."
        ) from error
    return context
