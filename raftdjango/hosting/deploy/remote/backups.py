"""Check that the site can write to the location of its backups or its archive."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .system import StepFailed, quote_output, try_run

if TYPE_CHECKING:
    from .records import Release
    from .site import Site

ACCESS_TIMEOUT_S = 10
TEST_ARGUMENTS = ["raftctl", "autobackup", "--test", "--skip-checks"]
WRITE_SCRIPT = (
    'file=$(mktemp -p "$1" .deploy-XXXXXXXX) || exit; '
    "trap 'rm -f \"$file\"' EXIT; "
    # A full disk still accepts an empty file.
    'dd if=/dev/urandom of="$file" bs=4096 count=1 conv=fsync status=none'
)


def _time_limit(seconds: int) -> list[str]:
    # A network file system whose server is down blocks instead of failing.
    return ["/usr/bin/timeout", "--verbose", "--kill-after=2", str(seconds)]


def check_accepts_file(site: Site, setting: str, directory: str, timeout_s: int) -> None:
    """Write and delete a small file as the site's user. Raise `StepFailed` if that fails."""
    command = [*_time_limit(timeout_s), "sh", "-c", WRITE_SCRIPT, "sh", directory]
    result = try_run(command, user=site.name)
    if result.returncode:
        raise StepFailed(
            f"{directory}, the directory of {setting}, does not accept a file:\n"
            f"{quote_output(result.stderr)}\nMake sure that it is mounted, exists, has free space "
            f"and is writable by the user {site.name}."
        )


def check_do_not_block(site: Site, directories: list[str]) -> None:
    """Raise `StepFailed` if even looking at a directory blocks, as the system checks would."""
    for directory in directories:
        command = [*_time_limit(ACCESS_TIMEOUT_S), "test", "-d", directory]
        if try_run(command, user=site.name).returncode not in {0, 1}:
            raise StepFailed(
                f"Every access to {directory} blocks, so the new release could not start. The site "
                "was not changed. Repair the file server, or detach the mount on this machine "
                "with 'umount --lazy --no-canonicalize MOUNT_POINT'. Then deploy again."
            )


def current_release_can_write(site: Site, timeout_s: int) -> bool:
    """Return whether the installed release passes the test of `check_bucket()`."""
    command = [*_time_limit(timeout_s), str(site.manage_script), *TEST_ARGUMENTS]
    return try_run(command, user=site.name).returncode == 0


def check_bucket(site: Site, release: Release, timeout_s: int) -> None:
    """Have a built release store a small file in each location. Raise `StepFailed` on failure."""
    root = site.releases / release["id"]
    result = try_run(
        [*_time_limit(timeout_s), root / ".venv/bin/python", "manage.py", *TEST_ARGUMENTS],
        user=site.name,
        cwd=root / release["project_directory"],
        environment=release["environment"],
    )
    if result.returncode:
        raise StepFailed(
            f"The location of the backups or the archive did not accept a file within {timeout_s} "
            f"seconds:\n{quote_output(result.stderr)}"
        )
