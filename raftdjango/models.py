"""The `ReplicatedModel` base class, and models for raftdjango's own tables.

Subclasses of `SystemTableModel` are unmanaged models that provide read-only access to the system
tables. Only the applier creates, upgrades and writes to these tables, and it does so while applying
log entries, so their contents are identical on all nodes at the same applied index. Every
replicated database has its own system tables. Use `.using(alias)` to select the database.

`NamedLock`, `LockPlace`, `JobRun`, `UndoJob` and `ChannelMessage` are ordinary models that
raftdjango writes.
"""

from __future__ import annotations

from typing import Any, ClassVar, NoReturn

from django.db import models
from django.utils.translation import gettext_lazy as _

from raftdjango.formats.system_tables.internal_models import InternalModel
from raftdjango.utils.manual import help_command

__all__ = ["ReplicatedModel"]


class ReplicatedModel(models.Model):
    """Base class for replicated models in a project whose `default` database is not replicated.

    This class requires `raftdjango.routers.ReplicatedRouter` in `DATABASE_ROUTERS`. If `default` is
    replicated, all models in it are replicated automatically and do not need this base class.
    """

    replicated_alias: ClassVar[str] = ""
    """Alias of the model's database. Defaults to the first replicated database in `DATABASES`."""

    class Meta:
        abstract = True


class ReadOnlyModelError(TypeError):
    """Raised on an attempt to write to a system table through its model."""

    def __init__(self, model: type[models.Model]) -> None:
        super().__init__(
            f"{model.__name__} is read-only because {model._meta.db_table} is a system table "
            "managed by raftdjango. To make changes to the cluster, use the commands that "
            f"'{help_command()}' lists."
        )


class ReadOnlyQuerySet(models.QuerySet[Any]):
    """A queryset that raises `ReadOnlyModelError` for all write operations."""

    def _reject_write(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ReadOnlyModelError(self.model)

    create = get_or_create = update_or_create = _reject_write
    bulk_create = bulk_update = update = delete = _reject_write
    acreate = aget_or_create = aupdate_or_create = _reject_write
    abulk_create = abulk_update = aupdate = adelete = _reject_write


class SystemTableModel(InternalModel):
    """Base class for the read-only models that represent system tables."""

    objects: ClassVar[Any] = ReadOnlyQuerySet.as_manager()

    class Meta:
        abstract = True
        managed = False
        default_permissions = ()

    def save(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ReadOnlyModelError(type(self))

    def delete(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ReadOnlyModelError(type(self))


class State(SystemTableModel):
    """A single-row table that stores the database's cluster id and applied index."""

    id = models.PositiveSmallIntegerField(primary_key=True)
    format = models.PositiveIntegerField(_("format"))
    applied_index = models.PositiveBigIntegerField(_("applied index"))
    applied_term = models.PositiveBigIntegerField(_("applied term"))
    time_ms = models.PositiveBigIntegerField(_("cluster time"))
    schema_version = models.PositiveBigIntegerField(_("schema version"))
    cluster_id = models.BinaryField(_("cluster id"), null=True)
    group_name = models.TextField(_("group"), null=True)  # noqa: DJ001 - NULL until bootstrap

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_state"
        verbose_name = _("applied state")
        verbose_name_plural = _("applied states")

    def __str__(self) -> str:
        return f"{self.group_name or 'not formed'} at {self.applied_index}"


class Outcome(SystemTableModel):
    """The apply result of a proposal, retained for as long as the proposal may be retried."""

    proposal_id = models.BinaryField(_("proposal id"), primary_key=True)
    expires_at_ms = models.PositiveBigIntegerField(_("expires at"))
    log_index = models.PositiveBigIntegerField(_("log index"))
    verdict = models.BinaryField(_("verdict"))

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_outcome"
        verbose_name = _("outcome")
        verbose_name_plural = _("outcomes")

    def __str__(self) -> str:
        return bytes(self.proposal_id).hex()


class Member(SystemTableModel):
    """A cluster member, with its address and the incarnation of its data directory."""

    node_id = models.TextField(_("node"), primary_key=True)
    url = models.TextField(_("address"))
    incarnation = models.BinaryField(_("incarnation"), null=True)

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_member"
        verbose_name = _("member")
        verbose_name_plural = _("members")

    def __str__(self) -> str:
        return self.node_id


class Key(SystemTableModel):
    """The next unreserved auto-increment primary key for a table."""

    table_name = models.TextField(_("table"), primary_key=True)
    next_key = models.PositiveBigIntegerField(_("next key"))

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_key"
        verbose_name = _("key allocator")
        verbose_name_plural = _("key allocators")

    def __str__(self) -> str:
        return self.table_name


class Lock(SystemTableModel):
    """A lock that is acquired and released through log entries, such as the migration lock."""

    name = models.TextField(_("name"), primary_key=True)
    holder = models.BinaryField(_("holder"))
    until_ms = models.PositiveBigIntegerField(_("held until"))

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_lock"
        verbose_name = _("lock")
        verbose_name_plural = _("locks")

    def __str__(self) -> str:
        return self.name


class Change(SystemTableModel):
    """The log index of a table's most recent write since the last schema change."""

    name = models.TextField(_("table"), primary_key=True)
    log_index = models.PositiveBigIntegerField(_("log index"))

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_changes"
        verbose_name = _("last change")
        verbose_name_plural = _("last changes")

    def __str__(self) -> str:
        return self.name


class NamedLock(InternalModel, ReplicatedModel):
    """A named lock used by `raftdjango.locks`, with the most recent token issued for it."""

    name = models.CharField(_("name"), max_length=200, primary_key=True)
    last_token = models.PositiveBigIntegerField(_("last token"), default=0)

    class Meta:
        db_table = "raft_named_lock"  # The prefix "raftdjango_" is reserved for system tables.
        default_permissions = ()
        verbose_name = _("named lock")
        verbose_name_plural = _("named locks")

    def __str__(self) -> str:
        return self.name


class LockPlace(InternalModel, ReplicatedModel):
    """An entry in a named lock's queue. The entry with the lowest token holds the lock."""

    lock = models.ForeignKey(NamedLock, models.CASCADE, verbose_name=_("lock"))
    token = models.PositiveBigIntegerField(_("token"))
    holder = models.TextField(_("holder"))
    renewed_ms = models.PositiveBigIntegerField(_("renewed at"))
    """The cluster time at which the lease was last renewed."""
    lease_ms = models.PositiveBigIntegerField(_("lease"))
    """Lease duration. Other processes may delete the row if it is not renewed within this time."""

    class Meta:
        db_table = "raft_lock_place"
        default_permissions = ("view",)
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["lock", "token"], name="raft_lock_place_token")
        ]
        verbose_name = _("lock request")
        verbose_name_plural = _("lock requests")

    def __str__(self) -> str:
        return f"{self.lock_id}: {self.token}, {self.holder}"


class JobRun(InternalModel, ReplicatedModel):
    """A machine's claim on one scheduled run of a `manage.py raftonce` job."""

    job = models.CharField(_("job"), max_length=100, db_index=True)
    started_ms = models.BigIntegerField(_("started at"))
    """The Unix time at which the command started, as measured on the machine that ran it.

    It is negated for an extra run, so that no release takes that run for a scheduled run.
    """
    machine = models.TextField(_("machine"))
    exit_status = models.IntegerField(_("exit status"), null=True)
    """The exit status, or None if the job is still running or its status could not be recorded."""

    class Meta:
        db_table = "raft_job_run"
        default_permissions = ()
        verbose_name = _("job run")
        verbose_name_plural = _("job runs")

    def __str__(self) -> str:
        return f"{self.job} on {self.machine}"

    @property
    def started_at(self) -> float:
        """The Unix time of the start, or the due time if the job's schedule is known."""
        return abs(self.started_ms) / 1000

    @property
    def is_extra(self) -> bool:
        """Whether an operator has started this run, outside the job's schedule."""
        return self.started_ms < 0


class UndoJob(InternalModel, ReplicatedModel):
    """A preview or an undo that was started in the admin (see `admin/history/jobs.py`)."""

    class Stage(models.TextChoices):
        """The stages of a job. These values are stored and must not change."""

        PREVIEWING = "previewing"
        PREVIEWED = "previewed"
        UNDOING = "undoing"
        UNDONE = "undone"
        FAILED = "failed"
        INTERRUPTED = "interrupted"

    id = models.CharField(max_length=64, primary_key=True)
    """A digest of the key that decrypts `report`."""
    stage = models.CharField(max_length=16)
    updated_at = models.DateTimeField()
    step = models.TextField(default="")
    percent = models.SmallIntegerField(null=True)
    """The progress of the current step, or None while the job waits for other jobs."""
    report = models.BinaryField(default=b"")
    """The preview, the result or the error, as encrypted JSON."""

    class Meta:
        db_table = "raft_undo_job"
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.id}: {self.stage}"


class ChannelMessage(InternalModel):
    """A message or a change to a group, written by `raftdjango.channels.ChannelLayer`."""

    class Kind(models.IntegerChoices):
        """The meaning of a row. These values are stored and must not change."""

        SEND = 1
        """A message for a process-specific channel."""
        GROUP_SEND = 2
        GROUP_ADD = 3
        """Tells the process that owns a process-specific channel to add it to a group."""
        GROUP_DISCARD = 4
        FLUSH = 5
        QUEUED = 6
        """A message for a normal channel. A receiver claims it by deleting the row."""
        MEMBERSHIP = 7
        """A normal channel's membership in a group, which lasts as long as the row."""

    prefix = models.TextField()
    """The layer's `prefix` option, which separates layers that share a database."""
    kind = models.SmallIntegerField()
    channel = models.TextField()
    """The channel's name or, in a message for a group, the sender's encoded positions."""
    group_name = models.TextField()
    """The group's name or, in a message for a channel, the sender's encoded positions."""
    sent_ms = models.BigIntegerField()
    """The cluster time at which the row was written."""
    expires_ms = models.BigIntegerField(db_index=True)
    """The cluster time at which the message or membership expires."""
    payload = models.BinaryField(default=b"")
    """The message, encoded with MessagePack."""
    cluster_id = models.BinaryField(default=b"")
    """The cluster in which the row was written. A `QUEUED` message may be claimed only there."""

    class Meta:
        db_table = "raft_channel_message"
        default_permissions = ()
        indexes: ClassVar = [models.Index(fields=["kind", "channel"], name="raft_channel_kind")]

    def __str__(self) -> str:
        return self.group_name if self.kind == self.Kind.GROUP_SEND else self.channel


class Cluster(models.Model):
    """A placeholder model that provides the cluster page's permissions and admin link."""

    class Meta:
        managed = False
        default_permissions = ()
        permissions: ClassVar = [
            ("view_cluster", "Can view the cluster page"),
            ("change_cluster", "Can say who is a member of the cluster and who leads it"),
            ("backup_cluster", "Can download the replicated databases"),
        ]
        verbose_name = _("cluster")
        verbose_name_plural = _("cluster")

    def __str__(self) -> str:
        return "cluster"


class History(models.Model):
    """A placeholder model that provides the history page's permissions and admin link."""

    class Meta:
        managed = False
        default_permissions = ()
        permissions: ClassVar = [
            ("view_history", "Can view the history of changes"),
            ("undo_history", "Can undo changes"),
        ]
        verbose_name = _("history")
        verbose_name_plural = _("history")

    def __str__(self) -> str:
        return "history"
