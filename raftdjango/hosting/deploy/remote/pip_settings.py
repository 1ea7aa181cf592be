"""Translate a machine's pip.conf and the site's `PIP_*` variables for uv, which ignores both.

Without this, uv would look for a private package in the public index. The settings are passed as
environment variables, because a URL may contain a password.
"""

from __future__ import annotations

import ast
import re
from typing import TYPE_CHECKING

from .system import run

if TYPE_CHECKING:
    from pathlib import Path

    from .site import Site

SECTIONS = ("global", "install", ":env:")
"""The sections that apply to `pip install`, from the lowest precedence to the highest."""
VARIABLES = {
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "constraint": "UV_CONSTRAINT",
}
SWITCHES = ("no-index", "no-deps", "pre", "require-hashes")


def read(site: Site, python: Path, environment: dict[str, str]) -> dict[str, str]:
    """Return the settings that `pip install` would use, by the name of their option."""
    command = [str(python), "-I", "-m", "pip", "config", "list"]
    # pip prints nothing if it is configured to be quiet.
    output = run(command, user=site.name, environment=environment | {"PIP_QUIET": "0"}).stdout
    settings = {"cert": environment.get("REQUESTS_CA_BUNDLE", "")}
    for section in SECTIONS:
        for name, value in re.findall(rf"^{section}\.([\w-]+)=(.+)$", output, re.MULTILINE):
            settings[name] = " ".join(ast.literal_eval(value).split())
    return {name: value for name, value in settings.items() if value}


def network_variables(settings: dict[str, str]) -> dict[str, str]:
    """Return uv's variables for all downloads, including that of Python."""
    # Debian's pip trusts the system's certificate authorities, whereas uv has its own list.
    variables = {"UV_SYSTEM_CERTS": "1"}
    if "proxy" in settings:
        variables["ALL_PROXY"] = settings["proxy"]
    return variables


def package_variables(settings: dict[str, str]) -> dict[str, str]:
    """Return uv's variables for installing packages."""
    variables = {VARIABLES[name]: settings[name] for name in VARIABLES if name in settings}
    return network_variables(settings) | variables


def index_variables(settings: dict[str, str], index_options: list[str]) -> dict[str, str]:
    """Return uv's variables for finding packages, given the options in the requirements file."""
    variables = {"UV_FIND_LINKS": settings.get("find-links", "").replace(" ", ",")}
    hosts = re.findall(r"^[^#\n]*--trusted-host[\s=]+(\S+)", "\n".join(index_options), re.MULTILINE)
    variables["UV_INSECURE_HOST"] = " ".join(hosts + settings.get("trusted-host", "").split())
    # In pip, the file's index replaces the configured indexes. In uv, the variables would win.
    if not any(line.startswith(("-i", "--index-url")) for line in index_options):
        variables["UV_INDEX_URL"] = settings.get("index-url", "")
        variables["UV_EXTRA_INDEX_URL"] = settings.get("extra-index-url", "")
    return {name: value for name, value in variables.items() if value}


def options(settings: dict[str, str]) -> list[str]:
    """Return the options of `uv pip install` for the settings that have no variable."""
    true_values = {"1", "y", "yes", "t", "true", "on"}
    result = [f"--{name}" for name in SWITCHES if settings.get(name, "").lower() in true_values]
    for name in ("no-binary", "only-binary"):
        packages = settings.get(name, "").replace(",", " ").split()
        result += [f"--{name}={package}" for package in packages]
    return result
