"""The options of a deploy or a rollback."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True)
class DeployRequest:
    """What the operator has asked for."""

    copied_variables: Sequence[str] = ()
    env_file: str | None = None
    removed_variables: Sequence[str] = ()
    skipped_nodes: Sequence[str] = ()
    left_behind: Sequence[str] = ()
    same_site: bool = False
    """Whether other clusters' files in the archive and the backups are this site's own."""
    dry_run: bool = False
    raftnodes_only: bool = False
    allow_downtime: bool = False
    trust_new_hosts: bool = False
    rolling: bool = False
    reverse_migrations: bool = False
    keep_migrations: bool = False
    restart_raftnodes: bool = False
    keep_raftnodes: bool = False
    machines_only: bool = False
    """Whether to deploy the code that the site runs instead of the checkout."""
    machines_and_code: bool = False
    release: str | None = None
    """The retained release to deploy instead of the checkout."""
    restore_data: bool = False
    """Whether a rollback returns to the data from before the migrations, and loses later writes."""
    drop_data: bool = False
    reverted_variables: Sequence[str] = ()
    """The variables that get the values with which the retained release was built."""
    is_checkout_confirmed: bool = False
    """Whether an earlier deploy of the same command has asked about the code to deploy."""

    def __post_init__(self) -> None:
        if self.reverse_migrations and (self.keep_migrations or self.rolling):
            raise UsageError(
                "--reverse-migrations cannot be combined with --keep-migrations or --rolling."
            )
        if self.restart_raftnodes and (self.raftnodes_only or self.keep_raftnodes):
            raise UsageError(
                "--restart-raftnodes cannot be combined with --raftnodes-only or --keep-raftnodes."
            )
        self._check_release()
        if self.machines_only and (self.machines_and_code or self.reverse_migrations):
            raise UsageError(
                "--machines-only cannot be combined with --machines-and-code or "
                "--reverse-migrations."
            )

    def _check_release(self) -> None:
        if self.release == "":
            raise UsageError("Specify the id of a release, or the word 'previous'.")
        if self.restore_data and (self.reverse_migrations or self.keep_migrations or self.rolling):
            raise UsageError(
                "--restore-data cannot be combined with --reverse-migrations, --keep-migrations or "
                "--rolling."
            )
        named = {*self.copied_variables, *self.removed_variables}
        if named.intersection(self.reverted_variables):
            raise UsageError("--revert-env cannot name the same variable as --env or --unset-env.")
