"""Downloads a backup from the admin: one database as a SQLite file, or the site as a ZIP file."""

from __future__ import annotations

from contextlib import ExitStack
from typing import TYPE_CHECKING
from zipfile import ZipFile

from django.template.defaultfilters import filesizeformat
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.cli.operation import AdminResult, Button, Operation
from raftdjango.conf import backed_up_aliases, database_path, extra_aliases
from raftdjango.ops.backups import manifest
from raftdjango.ops.backups.backup import back_up, backup_order
from raftdjango.ops.backups.paths import scratch_directory
from raftdjango.ops.backups.staleness import catch_up_for_backup
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_backup
from raftdjango.ops.site_databases import omits_uploads
from raftdjango.utils.advice import OWN_TOOLS, instruction, reader
from raftdjango.utils.files.locations import DirectoryLocation
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.files.temporary import temporary_file

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from pathlib import Path

    from raftdjango.cli.operation import Offer
    from raftdjango.ops.health.overview import Overview

STALE_SUFFIX = "-possibly-stale"
"""A download shows no page, so its name has to carry the warning."""
DOWNLOAD_BYTES_MAX = 100 * 1024 * 1024
"""Backing up more data would exceed the web server's request timeout."""


def applies_to(subcommand: str, aliases: Collection[str]) -> bool:
    """Return whether an action is a backup of the whole site that is small enough to download."""
    if subcommand != Backup.name or not extra_aliases():
        return False
    required = backed_up_aliases()
    return set(required) <= set(aliases) and not is_too_large_to_download(*required)


def is_too_large_to_download(*aliases: str) -> bool:
    """Return whether these databases together exceed the limit for a download."""
    try:
        return sum(database_path(alias).stat().st_size for alias in aliases) > DOWNLOAD_BYTES_MAX
    except OSError:
        return False  # `back_up()` reports the error.


class Backup(Operation):
    """Sends the backup of one database to the browser."""

    name = "backup"
    works_on_replica = True
    button = Button(
        label=_("Download a backup"),
        effect=_(
            "Your browser will download a verified backup of the database on the machine that "
            "serves this page. The backup is an ordinary SQLite file that contains all data, "
            "including sessions and password hashes. %(restore)s"
        ),
        position=90,
        permission="backup_cluster",
    )

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        status = overview.status
        is_diverged_or_corrupt = status.get("differs") or status.get("damage")
        if overview.is_local and is_diverged_or_corrupt:
            return
        if not is_too_large_to_download(overview.alias):
            yield cls.offer(restore=_advise_restoring(overview.alias))

    def run_in_admin(self) -> AdminResult:
        with scratch_directory() as directory:
            index = self._write(self.alias, directory / "backup")
            # The open file remains readable after its directory is deleted.
            file = (directory / "backup").open("rb")
        filename = self._name(f"{self.alias}-{index}", manifest.SUFFIX)
        return AdminResult(self._describe(filename), file, filename)

    def _write(self, alias: str, path: Path) -> int:
        """Write a database's backup, and return its log index."""
        if warning := catch_up_for_backup(alias, timeout_s=self.options.timeout):
            self.dialog.warn(warning)
        if is_too_large_to_download(alias):
            raise OperationAborted(
                gettext(
                    "The database is too large to download from the admin (the limit is "
                    "%(size)s). Instead, %(backup)s."
                )
                % {
                    "size": filesizeformat(DOWNLOAD_BYTES_MAX),
                    "backup": instruction("backup", "DIRECTORY"),
                }
            )
        index = back_up(database_path(alias), path, no_progress)
        record_backup(
            alias, index, "a file downloaded from the admin", asked_by=self.options.asked_by
        )
        return index

    def _name(self, stem: str, suffix: str) -> str:
        return f"{stem}{STALE_SUFFIX if self.dialog.messages else ''}{suffix}"

    def _describe(self, filename: str) -> str:
        message = gettext("The backup %(name)s was downloaded.") % {"name": filename}
        return " ".join([message, *self.dialog.messages])


class SiteBackup(Backup):
    """Packs the directory that the command `backup` would write."""

    assert Backup.button is not None
    button = Backup.button._replace(
        effect=_(
            "Your browser will download a ZIP file with verified backups of the site's databases "
            "on the machine that serves this page. They contain all data, including sessions and "
            "password hashes. To restore the site, extract the file into a directory and "
            "%(restore)s."
        )
    )

    @classmethod
    def offer_all(cls) -> Offer:
        """Return the offer to download all databases."""
        return cls.offer(restore=_advise_import())

    def run_in_admin(self) -> AdminResult:
        """Return the ZIP file, or raise `OperationAborted` if any database fails."""
        try:
            with ExitStack() as on_failure, scratch_directory() as directory:
                self._save(directory)
                file = on_failure.enter_context(temporary_file())
                with ZipFile(file, "w") as package:
                    for path in sorted(directory.iterdir()):
                        package.write(path, path.name)
                file.seek(0)
                on_failure.pop_all()
        except OSError as error:
            raise OperationAborted(
                gettext("The ZIP file could not be written: %(error)s. Instead, %(advice)s.")
                % {"error": error, "advice": instruction("backup", "DIRECTORY")}
            ) from error
        filename = self._name("site", ".zip")
        return AdminResult(self._describe(filename), file, filename)

    def _save(self, directory: Path) -> None:
        def write(alias: str, path: Path) -> int:
            time_ms = manifest.now_ms()
            self._write(alias, path)
            return time_ms

        name = manifest.new_name("manual", manifest.local_cluster_id())
        manifest.save_backup(DirectoryLocation(directory), "", backup_order(), write, name=name)


def _advise_import() -> str:
    """Return the clause that tells how to restore the site from a directory of downloaded files."""
    restore = instruction("import", "DIRECTORY", "--replace", "--hold-tasks")
    if reader() is OWN_TOOLS:  # The command cannot pause the site.
        return gettext("stop the web servers and workers on all machines, and %s") % restore
    return restore


def _advise_restoring(alias: str) -> str:
    """Return the sentences that tell how to use the download of one database."""
    if backed_up_aliases() == [alias]:
        return gettext(
            "To restore it, save it as %(name)s in an empty directory, and %(advice)s."
        ) % {"name": f"{alias}.sqlite3", "advice": _advise_import()}
    if omits_uploads(alias):
        omitted = gettext("The uploaded files are not included.")
    else:
        omitted = gettext("The site's other databases are not included.")
    return gettext("%(omitted)s To back up the whole site, %(advice)s.") % {
        "omitted": omitted,
        "advice": instruction("backup", "DIRECTORY"),
    }
