"""Tells the certificates that raftdjango manages from an operator's own, without `cryptography`."""

from __future__ import annotations

import base64
import re
from pathlib import Path

PEER_NAME = "raftdjango.invalid"
"""The name that every derived certificate has in addition to its node's host."""
DERIVED_AUTHORITY = "raftdjango cluster authority"
"""The start of the common name of a CA that is derived from a secret."""
DEPLOY_AUTHORITY = "raftdjango deploy authority"
"""The start of the common name of a CA that a deploy of release 0.9 or older has created."""
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[\sA-Za-z0-9+/=]+-----END CERTIFICATE-----")


def split_certificates(text: str) -> list[str]:
    """Return each certificate in a PEM text, and omit everything else, such as a private key."""
    return [f"{certificate}\n" for certificate in _CERTIFICATE.findall(text)]


def read_certificates(path: str | Path) -> list[str]:
    """Return each certificate in a PEM file, or [] if the file cannot be read."""
    try:
        return split_certificates(Path(path).read_text(encoding="latin-1"))
    except OSError:
        return []


def to_der(certificate: str) -> bytes:
    """Decode a certificate from `split_certificates()`, or return b"" if it is truncated."""
    try:
        return base64.b64decode(certificate.split("-----")[2])
    except ValueError:
        return b""


def is_issued_by(certificate: str, authority: str) -> bool:
    """Return whether a certificate names `DERIVED_AUTHORITY` or `DEPLOY_AUTHORITY`."""
    return authority.encode() in to_der(certificate)


def is_managed(certificate: str) -> bool:
    """Return whether a certificate is derived from a secret, or was issued by a deploy."""
    return any(is_issued_by(certificate, name) for name in (DERIVED_AUTHORITY, DEPLOY_AUTHORITY))


def is_own_file(cert_file: str | Path) -> bool:
    """Return whether `CERT_FILE` is set to a file that the operator provides, or should provide.

    A file that a deploy has written exists only so that release 0.9 can start.
    """
    return bool(cert_file) and not any(map(is_managed, read_certificates(cert_file)))
