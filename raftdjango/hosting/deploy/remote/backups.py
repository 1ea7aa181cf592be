"""Check that the site can write to the directory of its backups or its archive."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .system import StepFailed, quote_output, try_run

if TYPE_CHECKING:
    from .site import Site

TIMEOUT_S = 60
"""A network file system whose server is down blocks instead of failing."""
WRITE_SCRIPT = (
    'file=$(mktemp -p "$1" .deploy-XXXXXXXX) || exit; '
    "trap 'rm -f \"$file\"' EXIT; "
    # A full disk still accepts an empty file.
    'dd if=/dev/urandom of="$file" bs=4096 count=1 conv=fsync status=none'
)


def check_accepts_file(site: Site, setting: str, directory: str) -> None:
    """Write and delete a small file as the site's user. Raise `StepFailed` if that fails."""
    command = ["timeout", "-v", str(TIMEOUT_S), "sh", "-c", WRITE_SCRIPT, "sh", directory]
    result = try_run(command, user=site.name)
    if result.returncode:
        raise StepFailed(
            f"{directory}, the directory of {setting}, does not accept a file:\n"
            f"{quote_output(result.stderr)}\nMake sure that it is mounted, has free space and is "
            f"writable by the user {site.name}. Then deploy again."
        )
