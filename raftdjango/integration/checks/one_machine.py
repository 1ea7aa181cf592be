"""System checks for a site of one machine, whose backups are its only other copy."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.checks import CheckMessage, Tags

from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.local_state import fields_with_local_files
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.manual import help_command, see_help

if TYPE_CHECKING:
    from collections.abc import Iterator


@register_by_level(Tags.compatibility)
def check_one_machine(**kwargs: Any) -> list[CheckMessage]:
    """Report backups (W112) and uploads (W113) that would be lost with the only machine."""
    settings = LenientSettings()
    if len(settings.nodes) > 1 or not deploy_settings().is_set:
        return []
    return [*_check_backup_locations(settings), *_check_uploads(settings)]


def _check_backup_locations(settings: LenientSettings) -> Iterator[CheckMessage]:
    # A deploy notices a missing mount by comparing the machines, which requires at least two.
    local_devices = {_device_of("/"), _device_of(settings.data_dir() or "/")}
    for key in ("ARCHIVE", "BACKUPS"):
        location = str(settings.valid.get(key, ""))
        if location.startswith("/") and _device_of(location) in local_devices:
            yield warning(
                "W112",
                f"RAFTDJANGO[{key!r}] is on the disk of the site's only machine, so it would be "
                "lost together with the databases.",
                "Pass backups='s3://BUCKET' to configure_production(), or mount a network file "
                f"system that contains {location}. {see_help('guides/backups')}",
            )


def _device_of(path: str | Path) -> int | None:
    """Return the device on which a path is, or would be created."""
    for candidate in (Path(path), *Path(path).parents):
        try:
            return candidate.stat().st_dev
        except FileNotFoundError:
            continue
        except OSError:
            break
    return None


def _check_uploads(settings: LenientSettings) -> Iterator[CheckMessage]:
    has_backups = settings.raw.get("ARCHIVE") or settings.raw.get("BACKUPS")
    if has_backups and (field_names := fields_with_local_files()):
        yield error(
            "W113",
            f"Files uploaded to {', '.join(field_names)} are stored in a local directory, which "
            "the backups don't include. They would be lost with the site's only machine.",
            "Pass uploads=True to configure(), or use an object store (see "
            f"'{help_command('guides/files')}'). If you back up the directory yourself, you can "
            "silence this check.",
        )
