"""`manage.py raftcerts`: create a certificate authority (CA) and certificates for the nodes.

The output directory contains `ca.crt` and `ca.key`, plus `<node id>.crt` and `<node id>.key` for
each node. Existing keys are reused and never replaced. Renewing a certificate therefore changes
only one file, so a node never sees a key and a certificate that don't match.
"""

from __future__ import annotations

import secrets
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftdjango.formats.wire.authority import add_usage, host_name
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

CA_NAME = "ca"
CA_VALIDITY_DAYS = 20 * 365
CLOCK_SKEW_ALLOWANCE = timedelta(days=1)
"""Certificates are backdated by this amount in case another machine's clock is behind."""


class WrittenFile(NamedTuple):
    """A file that was written, with a description for the command's output."""

    path: Path
    description: str


class Authority(NamedTuple):
    """The CA certificate that all nodes trust, and the key that signs the node certificates."""

    certificate: x509.Certificate
    key: PrivateKey


def make_certificates(
    directory: Path, hosts: Mapping[str, str], days: int
) -> Iterator[WrittenFile]:
    """Write a certificate for each node, first creating the CA and any keys that are missing.

    `hosts` maps node ids to host names or IP addresses. Raise `OperationAborted` or `OSError` on
    failure.
    """
    if CA_NAME in map(str.lower, hosts):
        raise OperationAborted(
            f"A node cannot be named {CA_NAME!r}, because its files would overwrite the files of "
            "the certificate authority."
        )
    authority = _read_authority(directory)
    for name in hosts:
        _check_issuer(directory / f"{name}.crt", authority)
    durable.make_directory(directory, parents=True)
    for name in (CA_NAME, *hosts):
        key_path = directory / f"{name}.key"
        if not key_path.exists():
            durable.create_file(key_path, _key_to_pem(_generate_key()))
            yield WrittenFile(key_path, "new private key")
    if authority is None:
        authority = _create_authority(_read_key(directory / f"{CA_NAME}.key"))
        yield _write_certificate(
            directory / f"{CA_NAME}.crt", authority.certificate, "CA certificate"
        )
    for name, host in hosts.items():
        key = _read_key(directory / f"{name}.key")
        certificate = _issue_certificate(authority, name, host, key, days)
        yield _write_certificate(directory / f"{name}.crt", certificate, f"certificate for {host}")


# -- Certificates ----------------------------------------------------------------------------------


def _create_authority(key: PrivateKey) -> Authority:
    # Use a unique name so that `CA_FILE` can contain both an old and a new CA certificate.
    name = _x509_name(f"raftdjango authority {secrets.token_hex(4)}")
    expires_at = datetime.now(UTC) + timedelta(days=CA_VALIDITY_DAYS)
    builder = _certificate_builder(name, key, expires_at, is_authority=True).issuer_name(name)
    return Authority(builder.sign(key, hashes.SHA256()), key)


def _issue_certificate(
    authority: Authority, name: str, host: str, key: PrivateKey, days: int
) -> x509.Certificate:
    expires_at = min(
        datetime.now(UTC) + timedelta(days=days), authority.certificate.not_valid_after_utc
    )
    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return (
        _certificate_builder(_x509_name(name), key, expires_at, is_authority=False)
        .issuer_name(authority.certificate.subject)
        .add_extension(issuer_key_id, critical=False)
        .add_extension(x509.SubjectAlternativeName([host_name(host)]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(authority.key, hashes.SHA256())
    )


def _certificate_builder(
    subject: x509.Name, key: PrivateKey, expires_at: datetime, *, is_authority: bool
) -> x509.CertificateBuilder:
    return add_usage(
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(expires_at)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False),
        is_authority=is_authority,
    )


def _x509_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


# -- Files -----------------------------------------------------------------------------------------


def _read_authority(directory: Path) -> Authority | None:
    path = directory / f"{CA_NAME}.crt"
    key_path = directory / f"{CA_NAME}.key"
    if not path.exists():
        return None
    if not key_path.exists():
        raise OperationAborted(
            f"The CA certificate {path} exists, but its key {key_path.name} is missing. Run this "
            "command on the machine where the CA was created, or specify an empty directory to "
            "create a new CA."
        )
    authority = Authority(_read_certificate(path), _read_key(key_path))
    if authority.certificate.public_key() != authority.key.public_key():
        raise OperationAborted(
            f"The key {key_path} does not match the certificate {path}. Restore the correct "
            "key file."
        )
    if authority.certificate.not_valid_after_utc < datetime.now(UTC):
        raise OperationAborted(
            f"The CA certificate {path} has expired. Specify an empty directory to create a new CA."
        )
    return authority


def _check_issuer(path: Path, authority: Authority | None) -> None:
    """Raise `OperationAborted` if `path` contains a certificate that a different CA has signed."""
    if not path.exists():
        return
    wrong_issuer_error = OperationAborted(
        f"The certificate {path} cannot be replaced, because it was not signed by the "
        f"{CA_NAME}.crt in this directory. Move the certificate elsewhere, or specify a different "
        "directory."
    )
    if authority is None:
        raise wrong_issuer_error
    try:
        _read_certificate(path).verify_directly_issued_by(authority.certificate)
    except (ValueError, TypeError, InvalidSignature):
        raise wrong_issuer_error from None


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError:
        raise OperationAborted(
            f"{path} is not a certificate in PEM format. Move the file out of this directory."
        ) from None


def _read_key(path: Path) -> PrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (ValueError, TypeError):
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise OperationAborted(
            f"{path} is not an unencrypted EC or RSA key in PEM format. Move the file out of this "
            "directory."
        )
    return key


def _generate_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def _key_to_pem(key: PrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _write_certificate(path: Path, certificate: x509.Certificate, description: str) -> WrittenFile:
    """Write a certificate atomically, because a running node may read the file at any time."""
    durable.write_atomically(path, certificate.public_bytes(serialization.Encoding.PEM))
    expires_at = certificate.not_valid_after_utc
    return WrittenFile(path, f"{description}, valid until {expires_at:%Y-%m-%d}")
