"""`manage.py raftfiles`: brings files into a `ReplicatedStorage`, or out of it."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.files.storage import storages
from django.core.management.base import CommandError

from raftdjango.exceptions import ReplicationError
from raftdjango.management.operator_command import OperatorCommand
from raftdjango.ops.media import Outcome, export_folder, import_folder
from raftdjango.storage.backend import bucket_of

if TYPE_CHECKING:
    from django.core.management.base import CommandParser

    from raftdjango.storage.bucket import Bucket


class Command(OperatorCommand):
    help = "Copies files into a ReplicatedStorage or out of it, or clears what deleted files left."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument("verb", choices=["import", "export", "clear"])
        parser.add_argument(
            "folder", metavar="directory", nargs="?", help="where from or to (default: MEDIA_ROOT)"
        )
        parser.add_argument(
            "--storage", default="default", metavar="ALIAS", help="which of STORAGES"
        )
        parser.add_argument(
            "--overwrite", action="store_true", help="replace other files of the same names"
        )

    def handle(self, *, verb: str, folder: str | None, storage: str, **options: Any) -> None:
        bucket = bucket_of(storages[storage] if storage in settings.STORAGES else None)
        if bucket is None:
            raise CommandError(
                f"STORAGES[{storage!r}] is no raftdjango.storage.ReplicatedStorage. Set its "
                "BACKEND, or name another with --storage.",
                returncode=2,
            )
        try:
            if verb == "clear":
                while bucket.tables.purge_batch():
                    pass
                self.stdout.write("What has been unused for an hour is cleared.")
            else:
                self._copy(verb, folder or settings.MEDIA_ROOT, bucket, **options)
        except ReplicationError as error:
            raise CommandError(f"{error} Run the command again: it goes on from here.") from None

    def _copy(
        self,
        verb: str,
        directory: str,
        bucket: Bucket,
        *,
        overwrite: bool,
        verbosity: int,
        **options: Any,
    ) -> None:
        if not directory:
            raise CommandError("MEDIA_ROOT is not set. Name a folder.", returncode=2)
        if verb == "import" and not Path(directory).is_dir():
            raise CommandError(f"{directory} is no folder.", returncode=2)
        copy = import_folder if verb == "import" else export_folder
        counts: Counter[Outcome] = Counter()
        for name, outcome, reason in copy(Path(directory), bucket, overwrite=overwrite):
            counts[outcome] += 1
            if reason:
                self.stderr.write(f"{name!r} is left out: {reason.rstrip('.')}.")
            elif verbosity > 1:
                self.stdout.write(name)
        self.stdout.write(
            f"Files: {', '.join(f'{counts[each]:,} {each.value}' for each in Outcome)}."
        )
        if counts[Outcome.LEFT_OUT]:
            raise CommandError("Some files were left out. Mend them, and run the command again.")
