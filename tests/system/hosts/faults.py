"""Control the hooks in the shop's code, which `orders/hooks.py` implements."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from tests.system.hosts.host import NAS
from tests.system.hosts.waiting import wait_until

DIRECTORY = NAS / "hooks"


@contextmanager
def failing(hook: str) -> Iterator[None]:
    """Make the code raise an exception at this hook."""
    marker = _path(f"{hook}.fail")
    marker.touch()
    try:
        yield
    finally:
        marker.unlink()


class Pause:
    """Makes the code wait at a hook, until `end()` is called or the `with` block ends."""

    def __init__(self, hook: str) -> None:
        self._marker = _path(f"{hook}.pause")
        self._reached = _path(f"{hook}.reached")

    def __enter__(self) -> Self:
        self._reached.unlink(missing_ok=True)
        self._marker.touch()
        return self

    def __exit__(self, *exception: object) -> None:
        self.end()

    def wait_until_reached(self) -> None:
        wait_until(self._reached.exists, str(self._reached))

    def end(self) -> None:
        self._marker.unlink(missing_ok=True)


def _path(name: str) -> Path:
    DIRECTORY.mkdir(exist_ok=True)
    DIRECTORY.chmod(0o777)
    return DIRECTORY / name
