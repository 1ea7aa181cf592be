"""Derives a cluster's certificate authority (CA) and its nodes' certificates from `SECRET`.

Every node has the secret, so every node can sign its own certificate and verify those of its peers.
No key has to be stored, copied or renewed, and rotating the secret revokes the earlier CA.

Ed25519 signatures are deterministic, so every machine computes the same bytes. The certificates are
valid from 1970 to 9999, so that no wrong clock can keep nodes from connecting.

The derivation and the names are part of the peer protocol. Import this module only where it is
needed, because `cryptography` costs each process several megabytes.
"""

from __future__ import annotations

import hashlib
import ipaddress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftdjango.formats.wire.certificate_names import DERIVED_AUTHORITY, PEER_NAME

if TYPE_CHECKING:
    from collections.abc import Iterable

NOT_BEFORE = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The date that stands for "no expiration" (RFC 5280, 4.1.2.5)."""


class KeyPair(NamedTuple):
    """A node's certificate and its private key, both in PEM format."""

    certificate: str
    key: str


def authority_certificates(secrets: Iterable[str]) -> str:
    """Return the CA certificate of each secret, in PEM format."""
    return "".join(map(_authority_certificate, secrets))


def node_key_pair(secret: str, host: str) -> KeyPair:
    """Return the certificate and the key of the node whose URL has this host."""
    authority = _derive_key(secret, "authority")
    key = _derive_key(secret, f"node {host}")
    issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    names = x509.SubjectAlternativeName([x509.DNSName(PEER_NAME), host_name(host)])
    certificate = (
        _certificate_builder(_name(PEER_NAME), key, is_authority=False)
        .issuer_name(_authority_name(authority))
        .add_extension(issuer_key_id, critical=False)
        .add_extension(names, critical=False)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(authority, None)
    )
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return KeyPair(certificate.public_bytes(Encoding.PEM).decode(), key_pem.decode())


def host_name(host: str) -> x509.GeneralName:
    """Return the form in which a certificate names a host or an IP address."""
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host if host.isascii() else host.encode("idna").decode())


def add_usage(builder: x509.CertificateBuilder, *, is_authority: bool) -> x509.CertificateBuilder:
    """Add the extensions that restrict a certificate's use, which Python 3.13 and later require."""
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
    return builder.add_extension(constraints, critical=True).add_extension(usage, critical=True)


def _authority_certificate(secret: str) -> str:
    key = _derive_key(secret, "authority")
    name = _authority_name(key)
    certificate = (
        _certificate_builder(name, key, is_authority=True).issuer_name(name).sign(key, None)
    )
    return certificate.public_bytes(Encoding.PEM).decode()


def _derive_key(secret: str, purpose: str) -> Ed25519PrivateKey:
    root = hashlib.blake2b(secret.encode(), person=b"raftdjango tls").digest()
    seed = hashlib.blake2b(purpose.encode(), key=root, digest_size=32).digest()
    return Ed25519PrivateKey.from_private_bytes(seed)


def _authority_name(key: Ed25519PrivateKey) -> x509.Name:
    # A client trusts two CAs while the secret is being rotated, and looks them up by name.
    return _name(f"{DERIVED_AUTHORITY} {key.public_key().public_bytes_raw()[:8].hex()}")


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _certificate_builder(
    subject: x509.Name, key: Ed25519PrivateKey, *, is_authority: bool
) -> x509.CertificateBuilder:
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    return add_usage(
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(int.from_bytes(key_id.digest[:16]))
        .not_valid_before(NOT_BEFORE)
        .not_valid_after(NOT_AFTER)
        .add_extension(key_id, critical=False),
        is_authority=is_authority,
    )
