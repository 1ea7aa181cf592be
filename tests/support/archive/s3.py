"""A real S3 server on this computer: SeaweedFS, whose `weed` program must be on the `PATH`."""

from __future__ import annotations

import json
import os
import socket
from pathlib import Path
from typing import Any

from tests.support.harness import Server, free_ports
from tests.support.waiting import wait_until

BUCKET = "archive"
KEY = "tests"
SECRET = "what the tests sign with"
ENVIRONMENT = {"AWS_EC2_METADATA_DISABLED": "true", "NO_PROXY": "127.0.0.1"}
"""Keeps boto from contacting any other host."""
PORTS = ("master", "volume", "filer", "s3")


class S3Server(Server):
    """A SeaweedFS server, which keeps its files across restarts."""

    def __init__(self, directory: Path, address: str = "127.0.0.1") -> None:
        self._address = address
        directory.mkdir()
        os.environ.update(ENVIRONMENT, NO_PROXY=address)
        identity = {
            "name": KEY,
            "credentials": [{"accessKey": KEY, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        }
        (config := directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        names = [f"{part}.port{kind}" for part in PORTS for kind in ("", ".grpc")]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        command = [
            *("weed", "server", "-s3", f"-dir={directory}", f"-s3.config={config}"),
            *(f"-ip={address}", f"-ip.bind={address}", "-master.telemetry=false"),
            *("-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.max=32"),
            "-s3.port.iceberg=0",
            *(f"-{part}.localSocket={directory / part}.sock" for part in ("filer", "s3")),
            *(f"-{name}={port}" for name, port in ports.items()),
        ]
        super().__init__(command, port=ports["s3.port"], log=directory / "weed.log", cwd=directory)
        self._ports = list(ports.values())

    def answers(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self._address, self.port)) == 0

    def signal(self, number: int) -> None:
        assert self._process
        self._process.send_signal(number)

    def close(self) -> None:
        super().close()
        for port in self._ports:  # The location of these sockets is not configurable.
            for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                path.unlink()

    @property
    def options(self) -> dict[str, Any]:
        """The `OPTIONS` of django-storages' `S3Storage`."""
        return {
            "endpoint_url": f"http://{self._address}:{self.port}",
            "access_key": KEY,
            "secret_key": SECRET,
            "region_name": "us-east-1",
            "addressing_style": "path",
            "bucket_name": BUCKET,
            "location": "site",
        }

    def storage(self, **options: Any) -> Any:
        from storages.backends.s3 import S3Storage

        return S3Storage(**self.options | options)

    def make_bucket(self, name: str = BUCKET) -> None:
        """Wait until the server accepts writes, and create the bucket."""
        from botocore.exceptions import BotoCoreError, ClientError

        self.wait()
        bucket = self.storage(bucket_name=name).bucket

        def works() -> bool:
            try:
                if bucket.creation_date is None:
                    bucket.create()
                bucket.put_object(Key="trial", Body=b"x" * 2000)
            except (BotoCoreError, ClientError):
                return False
            return True

        wait_until(works, "the S3 server to store a file")
