"""Build a release's virtual environment with uv.

Each release has its own environment, so an editable package always points at that release's code.
Unchanged packages come from an earlier release (see `package_links.py`). uv's cache is deleted
after each command, because the site could otherwise alter the next release through the cache.
"""

from __future__ import annotations

import hashlib
import platform
import re
import shutil
import tempfile
import tomllib
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING

from . import pip_settings, poetry_lock
from .system import run

if TYPE_CHECKING:
    from collections.abc import Iterator

    from .records import Release
    from .site import Site
    from .toolchain import Tools

SYSTEM_UV_CONFIG = Path("/etc/uv/uv.toml")
SYSTEM_WHEELS = Path("/usr/share/python-wheels")


def parse_versions(text: str) -> dict[str, str]:
    """Return the versions in a constraints file, by normalized package name."""
    pins = re.findall(r"^([\w.-]+)==([^\s;]+)", text, re.MULTILINE)
    return {re.sub(r"[-_.]+", "-", name).lower(): version for name, version in pins}


def format_versions(versions: dict[str, str]) -> str:
    """Return the text of a constraints file."""
    return "".join(f"{name}=={versions[name]}\n" for name in sorted(versions))


class Virtualenv:
    """The virtual environment of a release that is being built."""

    def __init__(self, site: Site, release: Release, tools: Tools) -> None:
        self._user = site.name
        self._release = release
        self._dependencies = release["dependencies"]
        self._is_locked = bool(self._dependencies["sync_options"])
        self.tools = tools
        # The cache is beside the releases, because /tmp may be too small.
        self._cache = site.toolchain / "cache"
        self._root = site.releases / release["id"]
        self.directory = self._root / ".venv"

    @property
    def reuse_key(self) -> str:
        """A digest that is equal for two environments if they can share packages."""
        if self._dependencies["needs_pip"]:
            return self._release["id"]  # pip would keep the packages that are no longer required.
        variables = self._release["environment"]
        inputs = [
            self._dependencies["sources_digest"],
            self.tools,
            platform.libc_ver(),
            sorted(item for item in variables.items() if item[0].startswith("UV_")),
        ]
        return hashlib.sha256(ascii(inputs).encode()).hexdigest()

    def resolve(self, preferred: dict[str, str]) -> str:
        """Choose the versions for a requirements file, and return them as constraints."""
        if self._is_locked:
            return ""
        if self._dependencies["needs_pip"]:
            return self.install("")
        options = [option for option in self._pip_options() if option != "--require-hashes"]
        options += [f"--python={self.tools.python}", "--no-header", "--no-annotate"]
        # uv keeps the versions in an existing output file unless the requirements exclude them.
        with self._temporary_file(format_versions(preferred)) as path:
            output = self._uv("pip", "compile", *options, "-o", path, self._dependencies["file"])
        return format_versions(parse_versions(output))

    def install(self, constraints: str) -> str:
        """Create or complete the environment, and return the versions of its packages."""
        # The scripts of a relocatable environment don't contain its path, so they can be shared.
        options = ["--relocatable", "--allow-existing", "--no-project", "--no-config"]
        self._uv("venv", *options, f"--python={self.tools.python}", str(self.directory))
        python = f"--python={self.directory}/bin/python"
        if Path(self._dependencies["file"]).name == poetry_lock.FILE_NAME:
            self._install_poetry_lock(python)
        elif self._is_locked:
            options = self._dependencies["sync_options"]
            self._uv("sync", "--frozen", python, *options, *self._no_index_option())
        elif self._dependencies["needs_pip"]:
            self._install_with_pip(constraints)
        else:
            options = ["--exact", python, *self._pip_options(), "-r", self._dependencies["file"]]
            with self._temporary_file(constraints) as path:
                self._uv("pip", "install", *options, "-c", path)
        versions = self._installed_versions()
        if "setuptools" not in versions:
            self._add_setuptools()
        return format_versions(versions)

    def _install_poetry_lock(self, python_option: str) -> None:
        lock_path = self._root / self._release["project_directory"] / self._dependencies["file"]
        lock = tomllib.loads(lock_path.read_text("utf-8-sig"))
        options = [python_option, *self._pip_options(), *self._dependencies["sync_options"]]
        with self._temporary_file(poetry_lock.requirements(lock, lock_path.parent)) as path:
            self._uv("pip", "install", "--exact", *options, "-r", path)

    def _install_with_pip(self, constraints: str) -> None:
        python = self.directory / "bin/python"
        variables = self._release["environment"]
        self._run([python, "-m", "ensurepip", "--default-pip"], variables)
        options = ["--disable-pip-version-check", "--no-input", "-r", self._dependencies["file"]]
        with self._temporary_file(constraints) as path:
            self._run([python, "-m", "pip", "install", *options, "-c", path], variables)

    def _installed_versions(self) -> dict[str, str]:
        paths = self.directory.glob("lib/*/site-packages/*.dist-info")
        packages = [metadata.Distribution.at(path).metadata for path in paths]
        return parse_versions("\n".join(f"{item['Name']}=={item['Version']}" for item in packages))

    def _add_setuptools(self) -> None:
        """Imitate Python 3.11's `venv`, because old packages assume that `pkg_resources` exists."""
        wheel = max(SYSTEM_WHEELS.glob("setuptools-*.whl"), default=None)
        if wheel and self._dependencies["python"] == "3.11" and not self._is_locked:
            options = ["--no-config", "--no-cache", "--link-mode=copy", "--no-index"]
            options.append(f"--python={self.directory}/bin/python")
            run([self.tools.uv, "pip", "install", *options, wheel], user=self._user)

    def _pip_options(self) -> list[str]:
        # Like pip, ignore `[tool.uv]` in the project's files.
        config = f"--config-file={SYSTEM_UV_CONFIG}" if SYSTEM_UV_CONFIG.exists() else "--no-config"
        return [config, "--no-sources", *pip_settings.options(self.tools.pip_settings)]

    def _no_index_option(self) -> list[str]:
        # A lock file has the URL of each package, but the build backends come from an index.
        return [option for option in self._pip_options() if option == "--no-index"]

    @contextmanager
    def _temporary_file(self, text: str) -> Iterator[str]:
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "versions.txt")
            path.write_text(text)
            shutil.chown(path, self._user)
            shutil.chown(directory, self._user)
            yield str(path)

    def _variables(self) -> dict[str, str]:
        settings = self.tools.pip_settings
        variables = pip_settings.package_variables(settings)
        variables |= pip_settings.index_variables(settings, self._dependencies["index_options"])
        if not self._is_locked:
            # Like pip, look in the other indexes if the first has no suitable version.
            variables["UV_INDEX_STRATEGY"] = "unsafe-best-match"
        return {
            **variables,
            **self._release["environment"],
            "UV_PROJECT_ENVIRONMENT": str(self.directory),
            "UV_PYTHON_DOWNLOADS": "never",
            "UV_CACHE_DIR": str(self._cache),
            "UV_LINK_MODE": "hardlink",
        }

    def _uv(self, *arguments: str) -> str:
        shutil.rmtree(self._cache, ignore_errors=True)
        self._cache.mkdir(mode=0o700)
        shutil.chown(self._cache, self._user)
        try:
            return self._run([self.tools.uv, *arguments], self._variables())
        finally:
            shutil.rmtree(self._cache)

    def _run(self, command: list[str | Path], variables: dict[str, str]) -> str:
        return run(
            command,
            user=self._user,
            cwd=self._root / self._release["project_directory"],
            environment=variables,
            advice=f"The packages in {self._dependencies['file']} could not be installed for "
            f"Python {self._dependencies['python']}. Fix the cause, and deploy again. If a "
            "package failed to build, add the compiler or library to DEPLOY['PACKAGES'].",
        ).stdout
