"""A substitute for the Python builds that uv downloads, based on conda-forge's Python."""

from __future__ import annotations

import io
import json
import platform
import subprocess
import tarfile
from pathlib import Path

from tests.support.needs import find

VERSION = "3.15"
# conda-forge's Python looks for these files in the directory in which it was installed.
SITECUSTOMIZE = b"""\
import os
os.environ.setdefault("SSL_CERT_FILE", "/etc/ssl/certs/ca-certificates.crt")
os.environ.setdefault("PYTHONTZPATH", "/usr/share/zoneinfo")
"""


def create(directory: Path, url: str) -> None:
    """Write `python.tar.gz`, and `python.json` for uv's setting `python-downloads-json-url`.

    `url` is the URL at which uv will find the directory.
    """
    script = "import sys; print(sys.version_info.micro, sys.base_prefix)"
    output = subprocess.check_output([find(f"python{VERSION}"), "-c", script], text=True)
    patch, prefix = output.strip().split(maxsplit=1)
    with tarfile.open(directory / "python.tar.gz", "w:gz", compresslevel=1) as archive:
        for pattern in ("bin/python3", f"bin/python{VERSION}", f"lib/python{VERSION}", "lib/*.so*"):
            for path in Path(prefix).glob(pattern):
                archive.add(path, f"python/{path.relative_to(prefix)}", filter=_unless_unneeded)
        entry = tarfile.TarInfo(f"python/lib/python{VERSION}/sitecustomize.py")
        entry.size = len(SITECUSTOMIZE)
        archive.addfile(entry, io.BytesIO(SITECUSTOMIZE))
    download = {
        "name": "cpython",
        "arch": {"family": platform.machine()},
        "os": "linux",
        "libc": "gnu",
        "major": 3,
        "minor": int(VERSION.removeprefix("3.")),
        "patch": int(patch),
        "url": f"{url}/python.tar.gz",
    }
    key = f"cpython-{VERSION}.{patch}-linux-{platform.machine()}-gnu"
    (directory / "python.json").write_text(json.dumps({key: download}))


def _unless_unneeded(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    parts = ("/__pycache__", "/site-packages/", "/idlelib", "_conda", ".orig")
    return None if any(part in entry.name for part in parts) else entry
