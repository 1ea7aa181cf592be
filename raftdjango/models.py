"""`ReplicatedModel` for projects, and the models of raftdjango's own tables.

Each `SystemTableModel` gives read access to a system table. Only the applier creates, upgrades and
writes these tables, while it applies log entries, so they are equal on all nodes at the same
applied index. The models are unmanaged. Every replicated database has the tables: choose one with
`.using(alias)`.

`NamedLock`, `LockPlace` and `JobRun` are ordinary models, which raftdjango writes as any project
would.
"""

from __future__ import annotations

from typing import Any, ClassVar, NoReturn

from django.db import models
from django.utils.translation import gettext_lazy as _

from raftdjango.system_tables.internal_models import InternalModel

__all__ = ["ReplicatedModel"]


class ReplicatedModel(models.Model):
    """The base class of models that live in a replicated database while `default` is a plain one.

    It needs `raftdjango.routers.ReplicatedRouter` in `DATABASE_ROUTERS`. If `default` itself is
    replicated, all models are, and they do not need this base class.
    """

    replicated_alias: ClassVar[str] = ""
    """The alias that stores the rows. The default is the first replicated alias of `DATABASES`."""

    class Meta:
        abstract = True


class ReadOnly(TypeError):
    """Code tried to write to a system table through its model."""

    def __init__(self, model: type[models.Model]) -> None:
        super().__init__(
            f"{model.__name__} is read-only: the table {model._meta.db_table} is written by the "
            "applier alone. To change the cluster, use manage.py raftctl."
        )


class ReadOnlyQuerySet(models.QuerySet[Any]):
    """A queryset whose writing methods all raise `ReadOnly`."""

    def _refuse(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ReadOnly(self.model)

    create = get_or_create = update_or_create = _refuse
    bulk_create = bulk_update = update = delete = _refuse
    acreate = aget_or_create = aupdate_or_create = _refuse
    abulk_create = abulk_update = aupdate = adelete = _refuse


class SystemTableModel(InternalModel):
    """The base class of the read-only models of the system tables."""

    objects: ClassVar[Any] = ReadOnlyQuerySet.as_manager()

    class Meta:
        abstract = True
        managed = False
        default_permissions = ()

    def save(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ReadOnly(type(self))

    def delete(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise ReadOnly(type(self))


class State(SystemTableModel):
    """The one row that says which cluster the database belongs to, and its applied index."""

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
    """The verdict on a proposal, which is kept while a worker may send the proposal again."""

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
    """A node of the cluster, with its address and the incarnation of its data directory."""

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
    """The lowest automatic key of a table that no worker has reserved yet."""

    table_name = models.TextField(_("table"), primary_key=True)
    next_key = models.PositiveBigIntegerField(_("next key"))

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_key"
        verbose_name = _("key allocator")
        verbose_name_plural = _("key allocators")

    def __str__(self) -> str:
        return self.table_name


class Lock(SystemTableModel):
    """A lock that log entries take and release, such as the lock of `migrate`."""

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
    """The log index of the last change to a table since the last change of the schema."""

    name = models.TextField(_("table"), primary_key=True)
    log_index = models.PositiveBigIntegerField(_("log index"))

    class Meta(SystemTableModel.Meta):
        db_table = "raftdjango_changes"
        verbose_name = _("last change")
        verbose_name_plural = _("last changes")

    def __str__(self) -> str:
        return self.name


class NamedLock(InternalModel, ReplicatedModel):
    """A lock of `raftdjango.locks`, with the last token that was issued for it."""

    name = models.CharField(_("name"), max_length=200, primary_key=True)
    last_token = models.PositiveBigIntegerField(_("last token"), default=0)

    class Meta:
        db_table = "raft_named_lock"  # The prefix "raftdjango_" is for system tables.
        default_permissions = ()
        verbose_name = _("named lock")
        verbose_name_plural = _("named locks")

    def __str__(self) -> str:
        return self.name


class LockPlace(InternalModel, ReplicatedModel):
    """A process that holds a named lock or waits for it. The lowest token holds the lock."""

    lock = models.ForeignKey(NamedLock, models.CASCADE, verbose_name=_("lock"))
    token = models.PositiveBigIntegerField(_("token"))
    holder = models.TextField(_("holder"))
    renewed_ms = models.PositiveBigIntegerField(_("renewed at"))
    """The cluster time of the last renewal."""
    lease_ms = models.PositiveBigIntegerField(_("lease"))
    """Other processes may delete the row if it has not been renewed for this long."""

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
    """One machine's claim to run a job of `manage.py raftonce` for one due time."""

    job = models.CharField(_("job"), max_length=100, db_index=True)
    started_ms = models.BigIntegerField(_("started at"))
    """The Unix time at which the command was started, by the clock of its own machine."""
    machine = models.TextField(_("machine"))
    exit_status = models.IntegerField(_("exit status"), null=True)
    """None while the job runs, and if its end could not be recorded."""

    class Meta:
        db_table = "raft_job_run"
        default_permissions = ()
        verbose_name = _("job run")
        verbose_name_plural = _("job runs")

    def __str__(self) -> str:
        return f"{self.job} on {self.machine}"


class Cluster(models.Model):
    """A model without a table, which gives the admin's cluster page its permissions and link."""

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
