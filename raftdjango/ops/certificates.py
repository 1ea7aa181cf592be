"""`manage.py raftcerts`: makes a certificate authority, and certificates for the nodes.

A folder holds `ca.crt` and `ca.key`, and `<node id>.crt` and `<node id>.key` for each node. A key
that exists is used, never replaced. So a renewal changes one file only, and cannot be half done.

This module needs the package `cryptography`, which is optional.
"""

from __future__ import annotations

import ipaddress
import os
import secrets
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftdjango.fileio.durable import write_atomically
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey

AUTHORITY = "ca"
AUTHORITY_DAYS = 20 * 365
BACKDATED = timedelta(days=1)
"""A certificate is valid from this long ago, because another machine's clock may be behind."""


class Written(NamedTuple):
    """A file that was written, and a description of it."""

    path: Path
    what: str


class Authority(NamedTuple):
    """The certificate that all nodes trust, and the key that signs theirs."""

    certificate: x509.Certificate
    key: PrivateKey


def make_certificates(directory: Path, hosts: Mapping[str, str], days: int) -> Iterator[Written]:
    """Write a certificate for each node's host, and first the authority and keys that are missing.

    Raise `OperationAborted` or `OSError`.
    """
    if AUTHORITY in map(str.lower, hosts):
        raise OperationAborted(
            f"The files of a node {AUTHORITY!r} would be those of the authority."
        )
    authority = _read_authority(directory)
    for name in hosts:
        _check_is_ours(directory / f"{name}.crt", authority)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    for name in (AUTHORITY, *hosts):
        if not (path := directory / f"{name}.key").exists():
            _write_new_key(path)
            yield Written(path, "a new private key")
    if authority is None:
        authority = _new_authority(_read_key(directory / f"{AUTHORITY}.key"))
        yield _write_certificate(
            directory / f"{AUTHORITY}.crt", authority.certificate, "the authority"
        )
    for name, host in hosts.items():
        certificate = _issue(authority, name, host, _read_key(directory / f"{name}.key"), days)
        yield _write_certificate(directory / f"{name}.crt", certificate, f"for {host}")


# -- certificates ----------------------------------------------------------------------------------


def _new_authority(key: PrivateKey) -> Authority:
    # The name is unique, so that `CA_FILE` can hold an old and a new authority side by side.
    name = _name(f"raftdjango authority {secrets.token_hex(4)}")
    until = datetime.now(UTC) + timedelta(days=AUTHORITY_DAYS)
    builder = _builder(name, key, until, is_authority=True).issuer_name(name)
    return Authority(builder.sign(key, hashes.SHA256()), key)


def _issue(
    authority: Authority, name: str, host: str, key: PrivateKey, days: int
) -> x509.Certificate:
    until = min(datetime.now(UTC) + timedelta(days=days), authority.certificate.not_valid_after_utc)
    try:
        address: x509.GeneralName = x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        address = x509.DNSName(host.encode("idna").decode())
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return (
        _builder(_name(name), key, until, is_authority=False)
        .issuer_name(authority.certificate.subject)
        .add_extension(signer, critical=False)
        .add_extension(x509.SubjectAlternativeName([address]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(authority.key, hashes.SHA256())
    )


def _builder(
    subject: x509.Name, key: PrivateKey, until: datetime, *, is_authority: bool
) -> x509.CertificateBuilder:
    """Begin a certificate with the extensions that Python demands from version 3.13 on."""
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        encipher_only=False,
        decipher_only=False,
    )
    constraints = x509.BasicConstraints(ca=is_authority, path_length=0 if is_authority else None)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - BACKDATED)
        .not_valid_after(until)
        .add_extension(constraints, critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


# -- files -----------------------------------------------------------------------------------------


def _read_authority(directory: Path) -> Authority | None:
    path, key_path = directory / f"{AUTHORITY}.crt", directory / f"{AUTHORITY}.key"
    if not path.exists():
        return None
    if not key_path.exists():
        raise OperationAborted(
            f"{path} is there, but not its key, {key_path.name}. Run this command where the "
            "authority was made, or name an empty folder to make a new one."
        )
    authority = Authority(_read_certificate(path), _read_key(key_path))
    if authority.certificate.public_key() != authority.key.public_key():
        raise OperationAborted(f"{key_path} is not the key of {path}. Put the right one there.")
    if authority.certificate.not_valid_after_utc < datetime.now(UTC):
        raise OperationAborted(f"{path} has expired. Name an empty folder to make a new authority.")
    return authority


def _check_is_ours(path: Path, authority: Authority | None) -> None:
    """Refuse to replace a certificate that another authority has signed."""
    if not path.exists():
        return
    refusal = OperationAborted(
        f"{path} was not signed by this folder's {AUTHORITY}.crt, so it is not replaced. Move it "
        "away, or name another folder."
    )
    if authority is None:
        raise refusal
    try:
        _read_certificate(path).verify_directly_issued_by(authority.certificate)
    except (ValueError, TypeError, InvalidSignature):
        raise refusal from None


def _read_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError:
        raise OperationAborted(f"{path} is no certificate as PEM. Move it away.") from None


def _read_key(path: Path) -> PrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (ValueError, TypeError):
        key = None
    if not isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey):
        raise OperationAborted(
            f"{path} is no EC or RSA key as PEM without a password. Move it away."
        )
    return key


def _write_new_key(path: Path) -> None:
    text = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(text)


def _write_certificate(path: Path, certificate: x509.Certificate, what: str) -> Written:
    """Replace the file in one step, because a running node may read it at any moment."""
    write_atomically(path, certificate.public_bytes(serialization.Encoding.PEM), sync=False)
    return Written(path, f"{what}, valid until {certificate.not_valid_after_utc:%Y-%m-%d}")
