"""Writes small Django apps, for testing how third-party apps affect raftdjango."""

from __future__ import annotations

from importlib import invalidate_caches
from pathlib import Path
from textwrap import dedent, indent

CONFIG = """\
from django.apps import AppConfig

class Config(AppConfig):
    name = {name!r}

    def ready(self):
"""


def write_app(directory: Path, name: str, files: dict[str, str]) -> None:
    """Write a package with these files. The key "ready" holds the body of `AppConfig.ready()`."""
    sources = {path: dedent(source) for path, source in files.items()}
    if "ready" in sources:
        sources["apps.py"] = CONFIG.format(name=name) + indent(sources.pop("ready"), " " * 8)
    for path, source in sources.items():
        file = directory / name / path
        file.parent.mkdir(parents=True, exist_ok=True)
        for package in Path(name, path).parents[:-1]:
            (directory / package / "__init__.py").touch()
        file.write_text(source)
    invalidate_caches()
