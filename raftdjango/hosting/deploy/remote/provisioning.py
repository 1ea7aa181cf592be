"""Set up what all releases share: the user and the certificates."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from . import durable
from .system import progress, read_text, run, try_run

if TYPE_CHECKING:
    from .site import Site


def create_user(site: Site, user_id: int) -> None:
    """Create the user and the group that run the site's services."""
    progress(f"Creating the user {site.name}.")
    # --force accepts the group that an interrupted deploy has left behind.
    run(["groupadd", "--system", "--force", "--gid", str(user_id), site.name])
    options = ["--system", "--uid", str(user_id), "--gid", site.name]
    options += ["--create-home", "--home-dir", str(site.home), "--shell", "/usr/sbin/nologin"]
    run(["useradd", *options, site.name])
    durable.sync_file_systems("/etc", site.home)


def make_read_only(site: Site, directory: Path) -> None:
    """Give root a directory that the site's user has filled, and make its contents durable."""
    run(["chown", "-R", "--no-dereference", f"root:{site.name}", directory])
    run(["chmod", "-R", "g+rX,go-w", directory])
    durable.sync_file_systems(directory)


def create_probe(site: Site, path: str) -> None:
    """Create an empty file, so that other machines can tell whether they share its directory."""
    run(["touch", "--", path], user=site.name)


def has_probe(site: Site, path: str) -> bool:
    """Return whether the file from `create_probe()` is visible on this machine."""
    return try_run(["test", "-e", path], user=site.name).returncode == 0


def delete_probe(site: Site, path: str) -> None:
    """Delete the file from `create_probe()`."""
    run(["rm", "-f", "--", path], user=site.name)


def read_certificates(site: Site, path: str) -> str | None:
    """Return the certificates in a PEM file without any private key, or None if it is missing."""
    text = read_text(path)
    if text is None:
        return None
    begin, end = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"
    bodies = [part.partition(end)[0] for part in text.split(begin)[1:]]
    return "".join(f"{begin}{body}{end}\n" for body in bodies)


def add_authorities(site: Site, path: str, certificates: str) -> None:
    """Append CA certificates to the file of trusted authorities."""
    existing = read_text(path) or ""
    durable.write_text(Path(path), f"{existing.rstrip()}\n{certificates}".lstrip())


def set_authorities(site: Site, path: str, certificates: str) -> None:
    """Replace the file of trusted authorities."""
    durable.write_text(Path(path), certificates)


def install_certificate(site: Site, paths: dict[str, str], certificate: str, key: str) -> None:
    """Install this machine's private key and certificate."""
    progress("Installing a new TLS certificate.")
    # If this is interrupted, the next deploy must find no certificate rather than a mismatched one.
    durable.remove(Path(paths["cert_file"]))
    durable.write_text(Path(paths["key_file"]), key, mode=0o640, group_of=site.name)
    durable.write_text(Path(paths["cert_file"]), certificate)
