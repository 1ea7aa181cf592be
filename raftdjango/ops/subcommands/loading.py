"""`raftdjango load`: a clone on a developer's computer, from a downloaded backup."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.conf import replicated_aliases
from raftdjango.ops.adoption.reset import RAFTNODE_IS_RUNNING, check_not_in_use
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_locations import check_locations_are_own
from raftdjango.ops.subcommands.cloning import Clone
from raftdjango.wire.advice import MANAGE

if TYPE_CHECKING:
    from collections.abc import Mapping


class Load(Clone):
    """This class keeps the name "clone", because that name appears in suggested commands."""

    running_message = RAFTNODE_IS_RUNNING

    def run(self) -> None:
        backup = Path(self.options.file)
        if not backup.exists():
            raise OperationAborted(
                f"Nothing was changed, because {backup} does not exist. Specify the directory that "
                "'raftdjango backup' has created."
            )
        for path in backup.glob("[!.]*.sqlite3"):
            if path.stem not in replicated_aliases():
                self.dialog.warn(
                    f"{path} will not be loaded, because these settings have no replicated "
                    f"database called {path.stem}."
                )
        connections.close_all()  # An app may have queried a database while Django was starting.
        super().run()

    def _check_site_is_separate(
        self, cloned_files: Mapping[str, Path | None], *, is_first: bool
    ) -> None:
        check_not_in_use()
        check_locations_are_own()

    def _confirm(self, effect: str) -> None:
        self.dialog.confirm("Set the databases on this computer aside, and load this data?")

    def _print_next_steps(self, first_node: str) -> None:
        self.dialog.say(
            f"The data has been loaded. Next, run '{MANAGE} migrate'. This copy has the site's "
            "real users, so make sure that your settings send no email and make no payments."
        )
