"""Substitutes for Docker Hub's `python:VERSION-slim`, and a package index for their builds.

uv and Poetry install into the image's own Python. As in the real images, that Python must be a full
installation in /usr/local, whereas the other scenarios' base image has a virtual environment there.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from packaging.utils import parse_wheel_filename

from tests.support.needs import find
from tests.system.containers import engine
from tests.system.hosts import image

MINOR_VERSION = image.DEBIAN_12.python_version
EARLIER_PATCH = f"{MINOR_VERSION}.9"
VERSIONS = (MINOR_VERSION, EARLIER_PATCH)
"""As on Docker Hub, a minor version stands for its latest patch release."""
INDEX_PORT = 8900
INDEX_URL = f"http://{engine.HOST_ADDRESS}:{INDEX_PORT}/"
EARLIER_UV = "0.9.0"
EARLIER_POETRY = "2.2.1"


def installations() -> Path:
    """Return a directory with a tree for each version. The first call needs the internet."""

    def build(directory: Path) -> None:
        for version in VERSIONS:
            prefix = directory / version / "usr/local"
            options = [
                "--yes",
                "--always-copy",
                "--relocate-prefix=/usr/local",
                "-c",
                "conda-forge",
            ]
            engine.run(
                find("micromamba"), "create", *options, "-p", prefix, f"python={version}", "pip"
            )
            shutil.rmtree(prefix / "conda-meta")

    return image.cached("container-pythons", list(VERSIONS), build)


def package_index() -> Path:
    """Return the files of a package index. The first call needs the internet."""
    names = [*engine.requirements(), *image.OTHER_PLATFORMS_PACKAGES]
    groups = [names, ["uv", "poetry"], [f"uv=={EARLIER_UV}", f"poetry=={EARLIER_POETRY}"]]

    def build(directory: Path) -> None:
        for group in groups:
            image.download_wheels(directory, MINOR_VERSION, group)
        for wheel in list(directory.iterdir()):
            project = directory / parse_wheel_filename(wheel.name)[0]
            project.mkdir(exist_ok=True)
            wheel.rename(project / wheel.name)

    return image.cached("container-index", list(map(str, groups)), build)


class _QuietHandler(SimpleHTTPRequestHandler):
    def handle(self) -> None:
        with suppress(ConnectionError):  # uv disconnects once it has read a wheel's metadata.
            super().handle()

    def log_message(self, *arguments: object) -> None:
        pass


@contextmanager
def serving_index() -> Iterator[None]:
    handler = partial(_QuietHandler, directory=str(package_index()))
    with ThreadingHTTPServer((engine.HOST_ADDRESS, INDEX_PORT), handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield
        finally:
            server.shutdown()


def import_images(scratch: Path) -> None:
    """Create the images, whose pip uses the index, and which have no other Python."""
    (scratch / "etc/uv").mkdir(parents=True)
    (scratch / "etc/uv/uv.toml").write_text('python-downloads = "never"\n')
    (scratch / "etc/pip.conf").write_text(
        f"[global]\nindex-url = {INDEX_URL}\ntrusted-host = {engine.HOST_ADDRESS}\n"
    )
    omitted = ["./usr/local", "./usr/bin/python*", "./usr/lib/python*", "./etc/pip.conf"]
    for version in VERSIONS:
        engine.import_image(
            f"python:{version}-slim",
            "--anchored",
            *(f"--exclude={pattern}" for pattern in omitted),
            *("-C", engine.base_tree(), "."),
            *("-C", installations() / version, "usr/local"),
            *("-C", scratch, "etc/pip.conf", "etc/uv"),
        )
