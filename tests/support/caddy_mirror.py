"""Pack conda-forge's Caddy like an official release, so that no test downloads from GitHub."""

import hashlib
import tarfile

from tests.support.needs import CURRENT_CADDY, find

ARCHIVE = "caddy.tar.gz"


def publish_caddy(directory, url, program=None):
    """Write the archive to a directory that is served at `url`, and return `DEPLOY["CADDY"]`."""
    path = directory / ARCHIVE
    with tarfile.open(path, "w:gz", compresslevel=0, dereference=True) as archive:
        archive.add(program or find(CURRENT_CADDY), "caddy")
    checksum = hashlib.sha512(path.read_bytes()).hexdigest()
    return {"url": f"{url.rstrip('/')}/{ARCHIVE}", "sha512": checksum}
