"""The S3 server in which a site can keep its backups."""

from __future__ import annotations

from tests.support.archive import s3
from tests.system.hosts import network, sandbox

VARIABLES = {
    "AWS_ACCESS_KEY_ID": s3.KEY,
    "AWS_SECRET_ACCESS_KEY": s3.SECRET,
    "AWS_EC2_METADATA_DISABLED": "true",
}


def launch_server() -> s3.S3Server:
    """Start the server in a running lab. Its `make_bucket()` waits until it is ready."""
    server = s3.S3Server(sandbox.DIRECTORY / "s3", network.ADDRESS)
    server.launch()
    return server


def url(server: s3.S3Server) -> str:
    """Return the value for the option `--backups` of `init`."""
    return f"s3://{s3.BUCKET}?endpoint_url={server.options['endpoint_url']}"
