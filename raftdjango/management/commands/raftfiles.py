"""`manage.py raftfiles`: import files into a `ReplicatedStorage` or export files from it."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.files.storage import storages
from django.core.management.base import CommandError

from raftdjango.exceptions import ReplicationError
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.node.problems import sentence
from raftdjango.ops.media import Outcome, export_directory, import_directory
from raftdjango.storage.backend import bucket_of

if TYPE_CHECKING:
    from django.core.management.base import CommandParser

    from raftdjango.storage.bucket import Bucket


class Command(OperatorCommand):
    help = (
        "Imports files into a ReplicatedStorage, exports files from it, or frees the space used by "
        "deleted files."
    )

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("verb", choices=["import", "export", "clear"])
        parser.add_argument(
            "folder",
            metavar="DIRECTORY",
            nargs="?",
            help="The directory to import from or export to. Defaults to MEDIA_ROOT.",
        )
        parser.add_argument(
            "--storage",
            default="default",
            metavar="ALIAS",
            help='The alias of the storage in STORAGES. Defaults to "default".',
        )
        parser.add_argument(
            "--overwrite",
            action="store_true",
            help="Overwrites existing files that have the same name but different contents.",
        )

    def handle(self, *, verb: str, folder: str | None, storage: str, **options: Any) -> None:
        bucket = bucket_of(storages[storage] if storage in settings.STORAGES else None)
        if bucket is None:
            raise CommandError(
                f"STORAGES[{storage!r}] is not a raftdjango.storage.ReplicatedStorage. Change its "
                "BACKEND, or select a different storage with --storage.",
                returncode=2,
            )
        try:
            if verb == "clear":
                while bucket.tables.purge_batch():
                    pass
                self.stdout.write(
                    "Removed all file data that had been unused for at least an hour."
                )
            else:
                self._copy(verb, folder or settings.MEDIA_ROOT, bucket, **options)
        except ReplicationError as error:
            raise CommandError(f"{error} Run the command again to resume.") from None

    def _copy(
        self,
        subcommand: str,
        directory: str,
        bucket: Bucket,
        *,
        overwrite: bool,
        verbosity: int,
        **options: Any,
    ) -> None:
        if not directory:
            raise CommandError("MEDIA_ROOT is not set. Specify a directory.", returncode=2)
        if subcommand == "import" and not Path(directory).is_dir():
            raise CommandError(f"{directory} is not a directory.", returncode=2)
        copy_files = import_directory if subcommand == "import" else export_directory
        counts: Counter[Outcome] = Counter()
        for name, outcome, reason in copy_files(Path(directory), bucket, overwrite=overwrite):
            counts[outcome] += 1
            if reason:
                self.stderr.write(f"Skipped {name!r}: {sentence(reason)}")
            elif verbosity > 1:
                self.stdout.write(name)
        summary = ", ".join(f"{counts[outcome]:,} {outcome.value}" for outcome in Outcome)
        self.stdout.write(f"Files: {summary}.")
        if counts[Outcome.SKIPPED]:
            raise CommandError(
                "Some files were skipped. Fix the problems listed above and run the command again."
            )
