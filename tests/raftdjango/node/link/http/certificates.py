"""Issue TLS certificates for a node."""

from __future__ import annotations

from pathlib import Path

from raftdjango.ops.certificates import make_certificates


def issue(directory: Path, host: str = "127.0.0.1", days: float = 100) -> dict[str, str]:
    """Create or renew a certificate, and return the settings that use it."""
    list(make_certificates(directory, {"node": host}, days))
    names = {"ca_file": "ca.crt", "cert_file": "node.crt", "key_file": "node.key"}
    return {setting: str(directory / name) for setting, name in names.items()}
