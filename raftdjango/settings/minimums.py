"""The oldest versions of the optional packages that raftdjango uses.

An installer enforces a minimum only if the project names one of raftdjango's extras, and some of
these packages belong to no extra. A test keeps pyproject.toml and the manual in line with this
table.
"""

from __future__ import annotations

from importlib import metadata

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.version import InvalidVersion, Version

SUPPORTED = {
    "celery": "5.5",
    "channels": "4.3",
    "django-celery-beat": "2.8",
    "django-celery-results": "2.6",
    "django-storages": "1.14",
    "gunicorn": "22",
    "uvicorn": "0.35",
}
"""An older version may happen to work, so an existing site only gets a warning."""
BROKEN_BEFORE = {
    "channels": "4.2.1",  # Added `require_valid_channel_name()`.
    "django-storages": "1.14",  # Added `storages.backends.s3`.
    "uvicorn": "0.21",  # Added the lifespan state.
}
"""With an older version, the feature that uses the package cannot work at all."""


def installed_pin(name: str) -> str:
    """Return a specifier for the installed version, or an empty specifier if there is none."""
    try:
        return f"=={metadata.version(name)}"
    except metadata.PackageNotFoundError:
        return ""


def is_unsupported(name: str, pin: str) -> bool:
    """Return whether a specifier, such as "==0.20" or "<4", excludes all supported versions."""
    return name in SUPPORTED and is_below(pin, SUPPORTED[name])


def is_broken(name: str, pin: str) -> bool:
    """Return whether a specifier allows only versions that are known not to work."""
    return name in BROKEN_BEFORE and is_below(pin, BROKEN_BEFORE[name])


def describe(name: str, pin: str) -> str:
    """Return the message for an unsupported version."""
    if is_broken(name, pin):
        return f"raftdjango does not work with {name}{pin}, which is too old."
    return f"raftdjango does not support {name}{pin}, which is too old."


def advice(name: str) -> str:
    """Return the steps that replace an unsupported version."""
    return (
        f"Require '{name}>={SUPPORTED[name]}' in your project, update any lock file, and install "
        "the new version."
    )


def explain(name: str, pin: str) -> str:
    """Return the message for an unsupported version, followed by the advice."""
    return f"{describe(name, pin)} {advice(name)}"


def is_below(pin: str, minimum: str) -> bool:
    """Return whether a specifier allows only versions that are older than `minimum`."""
    try:
        return any(
            Version(clause.version.removesuffix(".*")) <= Version(minimum)
            for clause in SpecifierSet(pin)
            if clause.operator in {"==", "~=", "<", "<="} and not clause.contains(minimum)
        )
    except (InvalidSpecifier, InvalidVersion):
        return False
