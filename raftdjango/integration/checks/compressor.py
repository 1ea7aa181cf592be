"""System check for django-compressor in a release that `raftdjango deploy` has just built."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import register
from django.core.files.storage import FileSystemStorage
from django.template.autoreload import get_template_directories
from django.utils.module_loading import import_string

from raftdjango.conf import DEPLOYING_VARIABLE
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.settings.deploy import deploy_settings

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

COMPRESS_TAG = re.compile(rb"\{%-?\s*compress\s")
FILE_TAG = re.compile(rb"\{%-?\s*compress\s(?![^%]*\binline\b)")
"""Matches a tag whose output is a file."""
TEMPLATE_COMMENT = re.compile(rb"\{#[^\n]*?#\}|\{%\s*comment\b.*?endcomment\s*%\}", re.DOTALL)
BUILD_COMMANDS = ["manage.py collectstatic", "manage.py compress"]
HINT = (
    "Set COMPRESS_ENABLED and COMPRESS_OFFLINE to True, and COMPRESS_CSS_HASHING_METHOD to "
    f"'content'. Then add these commands to RAFTDJANGO['DEPLOY']['BUILD']: {BUILD_COMMANDS}. "
    "If the site never renders a template with the tag, you can silence this check."
)


@register("raftdjango", deploy=True)
def check_compressor(**kwargs: Any) -> list[CheckMessage]:
    """Report pages that django-compressor would fail to render or to style (E097, W097, W098)."""
    messages: list[CheckMessage] = []
    if os.environ.get(DEPLOYING_VARIABLE) and apps.is_installed("compressor"):
        with suppress(Exception):  # A check must not raise, but a bucket may be unreachable.
            messages.extend(_find_problems())
    return messages


def _setting(name: str) -> Any:
    return getattr(settings, f"COMPRESS_{name}")


def _find_problems() -> Iterator[CheckMessage]:
    storage = import_string("compressor.storage.default_storage")
    is_local = isinstance(storage, FileSystemStorage)
    if _setting("ENABLED") and _setting("OFFLINE"):
        yield from _check_manifest()
        if is_local:
            yield from _check_file_names()
    elif is_local and (_setting("ENABLED") or _setting("PRECOMPILERS")):
        yield from _check_output_directory(Path(storage.path(_setting("OUTPUT_DIR"))))


def _check_manifest() -> Iterator[CheckMessage]:
    if not import_string("compressor.cache.get_offline_manifest")():
        problem = "django-compressor has no offline manifest, so its tag raises an error."
        yield from _report(problem, COMPRESS_TAG, is_certain=True)
    elif not deploy_settings().build:
        problem = "This deploy has not updated the offline manifest of django-compressor."
        yield from _report(problem, COMPRESS_TAG, is_certain=False)


def _has_several_machines() -> bool:
    return len(LenientSettings().valid.get("NODES") or ()) > 1


def _check_file_names() -> Iterator[CheckMessage]:
    if _setting("CSS_HASHING_METHOD") == "mtime" and _has_several_machines():
        yield warning(
            "W098",
            "django-compressor uses modification times, so a stylesheet that refers to an image "
            "or a font gets a different name on each machine.",
            'Set COMPRESS_CSS_HASHING_METHOD = "content".',
        )


def _check_output_directory(directory: Path) -> Iterator[CheckMessage]:
    problem = f"django-compressor would write to {directory} during requests"
    # The virtual environment is in the root of the release, but may be a link.
    if directory.resolve().is_relative_to(Path(sys.prefix).parent.resolve()):
        # Nothing is written if the build has already created every file.
        is_certain = bool(_setting("ENABLED")) and not directory.exists()
        yield from _report(
            f"{problem}, but a release is read-only.", FILE_TAG, is_certain=is_certain
        )
    elif _has_several_machines():
        problem += ", which works only if all machines share that directory."
        yield from _report(problem, FILE_TAG, is_certain=False)


def _report(problem: str, tag: re.Pattern[bytes], *, is_certain: bool) -> Iterator[CheckMessage]:
    templates = [
        path
        for directory in sorted(get_template_directories())
        for path in directory.rglob("*.html")
        if path.is_file() and tag.search(TEMPLATE_COMMENT.sub(b"", path.read_bytes()))
    ]
    # The site may never render a package's template.
    own_templates = [path for path in templates if "site-packages" not in path.parts]
    if is_certain and own_templates:
        yield error("E097", f"{problem} This breaks {own_templates[0]}.", HINT)
    elif templates:
        yield warning("W097", f"{problem} This may break {templates[0]}.", HINT)
