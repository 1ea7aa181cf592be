"""The sandbox's only certificate authority: Pebble, the test server of Let's Encrypt."""

from __future__ import annotations

import json
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import requests
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.needs import find
from tests.system.hosts import network, sandbox
from tests.system.hosts.waiting import wait_until

DIRECTORY = sandbox.DIRECTORY / "pebble"
ROOT_CERTIFICATE = DIRECTORY / "root.crt"
"""The root of the certificates that Pebble issues."""
API_CERTIFICATE = DIRECTORY / "api.crt"
"""The self-signed certificate of Pebble's own HTTPS ports."""
LIFETIME = timedelta(days=90)
ENVIRONMENT = {
    # Validate every order, including a renewal, and turn off the random delays and errors.
    "PEBBLE_AUTHZREUSE": "0",
    "PEBBLE_VA_NOSLEEP": "1",
    "PEBBLE_WFE_NONCEREJECT": "0",
}


class Authority:
    """Pebble validates a challenge three times, each time at the first address of a DNS answer.

    All three validations must succeed. With rotating records, they reach different machines.
    """

    def __init__(self, logs: Path) -> None:
        DIRECTORY.mkdir()
        key = ec.generate_private_key(ec.SECP256R1())
        builder = _certificate(network.AUTHORITY_NAME, key.public_key(), LIFETIME)
        certificate = builder.issuer_name(_name(network.AUTHORITY_NAME)).sign(key, hashes.SHA256())
        API_CERTIFICATE.write_bytes(certificate.public_bytes(Encoding.PEM))
        (DIRECTORY / "api.key").write_bytes(_encode_key(key))
        settings = {
            "listenAddress": f"{network.ADDRESS}:14000",
            "managementListenAddress": f"{network.ADDRESS}:15000",
            "certificate": API_CERTIFICATE.name,
            "privateKey": "api.key",
            "httpPort": 80,
            "tlsPort": 443,
            "certificateValidityPeriod": int(LIFETIME.total_seconds()),
        }
        (DIRECTORY / "pebble.json").write_text(json.dumps({"pebble": settings}))
        self._log = logs / "pebble.log"
        with self._log.open("w") as log:
            self._process = subprocess.Popen(
                [find("pebble"), "-config", "pebble.json", "-dnsserver", f"{network.ADDRESS}:53"],
                cwd=DIRECTORY,
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        ROOT_CERTIFICATE.write_bytes(wait_until(lambda: self._fetch("roots"), "Pebble to start"))
        self.intermediate = x509.load_pem_x509_certificate(self._fetch("intermediates"))

    def orders(self) -> int:
        return self._log.read_text().count("Added order")

    def completed_orders(self) -> int:
        return self._log.read_text().count("Issued certificate")

    def failed_orders(self) -> int:
        lines = self._log.read_text().splitlines()
        return sum(" order " in line and "set INVALID" in line for line in lines)

    def issue_with_key(self) -> bytes:
        """Return a certificate chain and its key for the load balancer, without an order."""
        key = ec.generate_private_key(ec.SECP256R1())
        return self._issue(key.public_key(), LIFETIME) + _encode_key(key)

    def backdate(self, chain: bytes, days_left: int) -> bytes:
        """Reissue a certificate with earlier dates, because the hosts' clock cannot advance."""
        public_key = x509.load_pem_x509_certificate(chain).public_key()
        return self._issue(public_key, timedelta(days=days_left))

    def close(self) -> None:
        self._process.kill()
        self._process.wait()

    def _issue(self, public_key: ec.EllipticCurvePublicKey, time_left: timedelta) -> bytes:
        key = serialization.load_pem_private_key(self._fetch("intermediate-keys"), None)
        identifier = self.intermediate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        issuer = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier.value)
        certificate = (
            _certificate(network.SITE_NAME, public_key, time_left)
            .issuer_name(self.intermediate.subject)
            .add_extension(issuer, critical=False)
            .sign(key, hashes.SHA256())
        )
        return certificate.public_bytes(Encoding.PEM) + self.intermediate.public_bytes(Encoding.PEM)

    def _fetch(self, resource: str) -> bytes | None:
        """Return a certificate or key from the management port, or None if it is not open yet."""
        assert self._process.poll() is None, f"Pebble has exited. See {self._log}."
        url = f"https://{network.AUTHORITY_NAME}:15000/{resource}/0"
        with requests.Session() as session:
            session.trust_env = False
            try:
                return session.get(url, verify=str(API_CERTIFICATE)).content
            except requests.ConnectionError:
                return None


def _certificate(
    domain: str, public_key: ec.EllipticCurvePublicKey, time_left: timedelta
) -> x509.CertificateBuilder:
    expires_at = datetime.now(UTC) + time_left
    return (
        x509.CertificateBuilder()
        .subject_name(_name(domain))
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(expires_at - LIFETIME)
        .not_valid_after(expires_at)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(domain)]), critical=False)
    )


def _name(domain: str) -> x509.Name:
    return x509.Name.from_rfc4514_string(f"CN={domain}")


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
