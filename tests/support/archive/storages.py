"""Storages that imitate the quirks of real object stores."""

from __future__ import annotations

from django.core.files.storage import InMemoryStorage


class SlowListing(InMemoryStorage):
    """Lists a new file only after `settle()`."""

    def __init__(self) -> None:
        super().__init__()
        self._new: set[str] = set()

    def settle(self) -> None:
        self._new.clear()

    def _save(self, name, content):
        self._new.add(name := super()._save(name, content))
        return name

    def listdir(self, path):
        directories, files = super().listdir(path)
        return directories, [name for name in files if f"{path}/{name}" not in self._new]
