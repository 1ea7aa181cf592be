"""List the files that the running project uses, or would use if they had been built.

The result includes tracked files and the files of packages. `missing_files.py` decides which of
them matter to a deploy.
"""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from fnmatch import fnmatch
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.conf import settings
from django.contrib.staticfiles import finders
from django.db.migrations.loader import MigrationLoader
from django.template.autoreload import get_template_directories

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

CLUTTER = (
    *(".*", "*~", "#*#", "*.bak", "*.orig", "*.rej", "Thumbs.db", "desktop.ini"),
    *("*.log", "*.log.*", "*.map", "*.pyc", "*.sqlite3*"),
    *("__pycache__", "node_modules", "site-packages"),
)
MANIFEST_KEYS = {"WEBPACK_LOADER": "STATS_FILE", "DJANGO_VITE": "manifest_path"}
"""Maps a bundler's setting to the key of the manifest in each of its configurations."""
STATIC_REFERENCE = re.compile(r"""(?:\{%\s*static\s+|\bstatic\()["']([^"'{?#\n]+\.\w+)["'?#]""")
TEMPLATE_COMMENT = re.compile(r"\{#[^\n]*?#\}|\{%\s*comment\b.*?endcomment\s*%\}", re.DOTALL)


class Use(NamedTuple):
    """A file or directory that the site uses."""

    path: Path
    purpose: str
    is_required: bool = True
    """False if projects often keep such a file out of production on purpose."""
    source: Path | None = None
    """The directory whose listing contained the file, unless something names the file itself."""
    alternatives: tuple[Path, ...] = ()
    """Other paths that would serve the same purpose."""


class UsedFiles:
    """Searches the project whose repository is in `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root
        prefixes = [Path(prefix).resolve() for prefix in (sys.prefix, sys.base_prefix)]
        self._installations = [prefix for prefix in prefixes if root in prefix.parents]
        self._apps = [app for app in apps.get_app_configs() if self.owns(Path(app.path))]

    def owns(self, path: Path) -> bool:
        """Return whether a path is in the repository, but not in a Python installation there."""
        path = Path(os.path.realpath(path))
        if not path.is_relative_to(self._root) or "site-packages" in path.parts:
            return False
        return not any(map(path.is_relative_to, self._installations))

    def __iter__(self) -> Iterator[Use]:
        templates = list(self._templates())
        yield from templates
        if apps.is_installed("django.contrib.staticfiles"):
            yield from self._static_files()
            yield from self._static_references(templates)
        yield from self._migrations()
        yield from self._translations()
        yield from self._modules()
        yield from _manifests(lambda name: getattr(settings, name, None))

    def _walk(self, root: Path) -> Iterator[Path]:
        # Templates may be loaded from BASE_DIR, but the site does not use everything there.
        has_code = root == self._root or any(
            Path(app.path).is_relative_to(root) for app in self._apps
        )
        if self.owns(root) and not has_code and not os.path.exists(root / "manage.py"):  # noqa: PTH110
            yield from _list_directory(root)

    def _templates(self) -> Iterator[Use]:
        for directory in sorted(self._template_directories()):
            for path in self._walk(directory):
                yield Use(path, "templates", source=directory)

    def _template_directories(self) -> set[Path]:
        try:
            return set(get_template_directories())
        except Exception:
            # The engines import every tag library, which may need a package that only the machines
            # have. For example, Wagtail's tags load the storage for static files.
            engines: list[dict[str, Any]] = settings.TEMPLATES
            configured = [path for engine in engines for path in engine.get("DIRS", ())]
            in_apps = [Path(app.path, "templates") for app in self._apps]
            return {Path(path).absolute() for path in [*configured, *in_apps] if path}

    def _static_files(self) -> Iterator[Use]:
        patterns = getattr(apps.get_app_config("staticfiles"), "ignore_patterns", [])
        for _, directory in _static_directories():
            if not directory.exists():
                yield Use(directory, "named by STATICFILES_DIRS", source=directory)
            for path in self._walk(directory):
                name = path.relative_to(directory)
                names = [str(name), *name.parts]
                if not any(fnmatch(part, pattern) for part in names for pattern in patterns):
                    yield Use(path, "static files", source=directory)

    def _static_references(self, templates: list[Use]) -> Iterator[Use]:
        """Yield the files that templates name, which a fresh clone may not have at all."""
        directories = list(_static_directories())
        # The finders skip an app whose static directory has not been built yet.
        directories += [("", Path(app.path, "static")) for app in self._apps]
        for name, referrer in dict(_references(templates)).items():
            paths = [
                directory / (Path(name).relative_to(prefix) if prefix else name)
                for prefix, directory in directories
                if not prefix or Path(name).is_relative_to(prefix)
            ]
            collected = [Path(settings.STATIC_ROOT, name)] if settings.STATIC_ROOT else []
            for path in list(filter(Path.exists, paths))[:1] or paths:
                yield Use(path, f"named by {referrer}", alternatives=(*paths, *collected))

    def _migrations(self) -> Iterator[Use]:
        for app in apps.get_app_configs():
            name, _ = MigrationLoader.migrations_module(app.label)
            with suppress(ImportError, AttributeError):
                for directory in map(Path, import_module(name).__path__ if name else ()):
                    yield from (Use(path, "a migration") for path in directory.glob("[!_~.]*.py"))

    def _translations(self) -> Iterator[Use]:
        directories = [*settings.LOCALE_PATHS, *(Path(app.path, "locale") for app in self._apps)]
        for directory in directories if settings.USE_I18N else ():
            for path in Path(str(directory)).glob("*/LC_MESSAGES/*.[mp]o"):
                compiled = path.with_suffix(".mo")
                # Project templates come with translations that many sites never compile.
                yield Use(compiled, "translations", is_required=compiled.exists())

    def _modules(self) -> Iterator[Use]:
        # Importing the views and tasks could access the database, so list each app's modules.
        for directory in {Path(app.path) for app in self._apps} - {self._root}:
            for path in _list_directory(directory):
                if path.suffix == ".py":
                    yield Use(path, "a module of an app", is_required=False)
        for module in list(sys.modules.values()):
            file = getattr(module, "__dict__", {}).get("__file__")
            if isinstance(file, str) and "site-packages" not in file and Path(file).is_file():
                yield Use(Path(file), "an imported module", is_required=False)


def named_build_output(values: Mapping[str, Any]) -> Iterator[Use]:
    """Yield the static files, directories and manifests in the settings, without loading apps."""
    for item in values.get("STATICFILES_DIRS", ()):
        directory = Path(item[1] if isinstance(item, list | tuple) else item)
        for path in (directory, *_list_directory(directory)):
            yield Use(path, "static files", source=directory)
    for engine in values.get("TEMPLATES", ()):
        for directory in map(Path, engine.get("DIRS", ())):
            yield Use(directory, "templates", source=directory)
    yield from _manifests(values.get)


def _manifests(get_setting: Callable[[str], Any]) -> Iterator[Use]:
    """Yield the manifests of django-webpack-loader and django-vite."""
    for name, key in MANIFEST_KEYS.items():
        for configuration in (get_setting(name) or {}).values():
            if isinstance(configuration, dict) and configuration.get(key):
                yield Use(Path(configuration[key]), f"named by {name}")
    if path := get_setting("DJANGO_VITE_MANIFEST_PATH"):
        yield Use(Path(path), "named by DJANGO_VITE_MANIFEST_PATH")


def _list_directory(root: Path) -> Iterator[Path]:
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = sorted(filter(_is_content, subdirectories))
        yield from (Path(directory, name) for name in sorted(filter(_is_content, names)))
        yield from filter(Path.is_symlink, (Path(directory, name) for name in subdirectories))


def _is_content(name: str) -> bool:
    return not any(fnmatch(name, pattern) for pattern in CLUTTER)


def _static_directories() -> Iterator[tuple[str, Path]]:
    """Yield the URL prefix and the path of each directory that `collectstatic` reads."""
    for finder in finders.get_finders():
        for storage in getattr(finder, "storages", {}).values():
            yield getattr(storage, "prefix", None) or "", Path(storage.location)


def _references(templates: list[Use]) -> Iterator[tuple[str, str]]:
    for path in filter(Path.is_file, (template.path for template in templates)):
        # A directory of templates may also contain binary files, such as the images of an email.
        text = TEMPLATE_COMMENT.sub("", path.read_text("utf-8", "surrogateescape"))
        for name in STATIC_REFERENCE.findall(text):
            yield name.lstrip("/"), path.name
        if re.search(r"\{%\s*tailwind_css\b", text) and apps.is_installed("tailwind"):
            yield getattr(settings, "TAILWIND_CSS_PATH", "css/dist/styles.css"), path.name
