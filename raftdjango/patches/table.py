"""Every patch of Django, and the private or undocumented names of it that raftdjango uses.

A feature's patches are made once the project needs it, and only if Django has all its names.
Otherwise `checks/django_internals.py` says what is lost. So no module that `django.setup()` imports
may look up a feature's name while it is being imported. docs/ref/django.md lists the patches, and
tests/raftdjango/patches/test_table.py holds the code and that page to this table.

A name is written in one of two ways, both without the leading `django.`:

* `module:Class.name` or `module:name` is an attribute of a class or of a module.
* `module#name` is an attribute that this module sets on single objects.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from importlib.util import find_spec
from pkgutil import resolve_name
from types import CodeType
from typing import TYPE_CHECKING, Any, ClassVar

from django.apps import apps
from django.conf import global_settings, settings
from django.core.signals import setting_changed
from django.dispatch import receiver
from django.utils.module_loading import import_string

from raftdjango.conf import replicated_aliases
from raftdjango.middleware import RetryMiddleware
from raftdjango.patches import callers, commands, database_cache, requests, shards

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

NEWEST_TESTED = (6, 1)
"""The newest series of Django with which the tests have run."""


@dataclass(frozen=True, eq=False)
class Feature:
    """Something that raftdjango can do only through Django's internals."""

    prefix: ClassVar[str] = "django."
    """What the names leave out."""
    title: str
    """It completes the sentence "raftdjango cannot ..."."""
    uses: tuple[str, ...] = ()
    """The names that it reads, sets, calls or overrides."""
    patches: Mapping[str, Callable[[Any], Any]] = field(default_factory=dict)
    """The functions that it replaces for the whole process, each with what wraps it."""
    wraps_on_objects: tuple[str, ...] = ()
    """The methods that its own code replaces on single objects."""
    when: Callable[[], bool] = lambda: True
    """Whether a project with a replicated database needs it."""
    guards_data: bool = False
    """Whether the project could read or store wrong data without it."""

    @property
    def names(self) -> tuple[str, ...]:
        """All that Django must have."""
        return (*self.uses, *self.patches, *self.wraps_on_objects)

    def is_needed(self) -> bool:
        """Return whether the project needs it with its present settings."""
        return bool(replicated_aliases()) and self.when()

    def missing(self) -> list[str]:
        """Return the names that this Django lacks."""
        return [name for name in self.names if not _exists(name, self.prefix)]

    def make_patches(self) -> None:
        """Replace each patched attribute with its wrapper."""
        for name, wrap in self.patches.items():
            owner, attribute = _locate(self.prefix + name)
            setattr(owner, attribute, wrap(getattr(owner, attribute)))


def _installed(*names: str) -> Callable[[], bool]:
    return lambda: all(map(apps.is_installed, names))


def _has_sessions() -> bool:
    is_default = settings.SESSION_ENGINE == global_settings.SESSION_ENGINE
    return apps.is_installed("django.contrib.sessions") or not is_default


def _retries_requests() -> bool:
    for name in settings.MIDDLEWARE or ():
        with suppress(Exception):  # It is a function, or Django will report it.
            if issubclass(import_string(name), RetryMiddleware):
                return True
    return False


def _of(owner: str, *names: str) -> tuple[str, ...]:
    return tuple(owner + name for name in names)


BUILT_ON = (
    "db.backends.base.base:BaseDatabaseWrapper",
    "db.backends.signals:connection_created",
    *_of("db.backends.sqlite3.base:", "DatabaseWrapper", "SQLiteCursorWrapper"),
    "db.backends.sqlite3.client:DatabaseClient",
    "db.backends.sqlite3.creation:DatabaseCreation",
    "db.backends.sqlite3.features:DatabaseFeatures",
    "db.backends.sqlite3.operations:DatabaseOperations",
    "db.backends.sqlite3.schema:DatabaseSchemaEditor",
    "db.models.deletion:Collector",
    *_of("db.models.sql.compiler:SQL", "Compiler", "AggregateCompiler", "DeleteCompiler"),
    *_of("db.models.sql.compiler:SQL", "InsertCompiler", "UpdateCompiler"),
    *_of("db.models.sql.constants:", "CURSOR", "MULTI", "SINGLE"),
    "db.models.sql.query:Query",
    "db.utils:DatabaseErrorWrapper",
)
"""What the backend imports, mostly to derive from it. Without one, the import's error names it."""

FEATURES = (
    # -- the backend ----------------------------------------------------------------------------
    Feature(
        "replicate transactions",
        uses=(
            *_of(
                "db.backends.base.base:BaseDatabaseWrapper.",
                *("_close", "_commit", "_prepare_cursor", "_rollback", "_set_autocommit"),
                *("close_if_health_check_failed", "close_if_unusable_or_obsolete"),
                *("chunked_cursor", "create_cursor", "get_connection_params", "get_new_connection"),
                *("set_autocommit", "set_rollback", "wrap_database_errors"),
            ),
            *_of("db.backends.base.base#", "close_at", "closed_in_transaction", "errors_occurred"),
            *_of("db.backends.base.base#", "in_atomic_block", "run_on_commit"),
            "db.backends.sqlite3.base:SQLiteCursorWrapper.convert_query",
            *_of(
                "db.backends.base.operations:BaseDatabaseOperations.",
                *("bulk_batch_size", "compiler_module", "execute_sql_flush"),
            ),
            *_of("db.backends.base.base#", "atomic_blocks", "commit_on_exit", "needs_rollback"),
            *_of("db.backends.sqlite3.base#", "init_commands", "transaction_mode"),
            *_of("db.backends.utils:", "debug_transaction", "strip_quotes"),
            "db.backends.sqlite3.base:FORMAT_QMARK_REGEX",
        ),
        guards_data=True,
    ),
    Feature(
        "apply writes whose schema calls Django's SQL functions",
        uses=("db.backends.sqlite3.base:register_functions",),
        guards_data=True,
    ),
    Feature(
        "keep automatic keys and `Now()` the same when a transaction is replayed",
        uses=(
            *_of("db.models.sql.compiler:SQLInsertCompiler.", "assemble_as_sql", "pre_save_val"),
            *_of("db.models.sql.compiler:SQLCompiler.", "as_sql", "compile", "execute_sql"),
            *("db.models.sql.compiler#returning_fields", "db.models.sql.subqueries#on_conflict"),
            "db.models.expressions:DatabaseDefault",
        ),
        guards_data=True,
    ),
    Feature(
        "lock the rows of `select_for_update()`",
        uses=(
            "db.backends.base.operations:BaseDatabaseOperations.for_update_sql",
            *_of(
                "db.models.sql.compiler:SQLCompiler.",
                *("get_extra_select", "get_select_for_update_of_arguments"),
            ),
            *_of("db.models.sql.compiler#", "having", "qualify"),
            *_of(
                "db.models.sql.query#",
                *("add_q", "clear_limits", "set_limits", "combinator", "explain_info", "group_by"),
                *("alias_map", "alias_refcount", "extra_tables", "table_map"),
                *("select_for_update_nowait", "select_for_update_skip_locked"),
            ),
        ),
        guards_data=True,
    ),
    Feature(
        "open the database for reading in `dbshell`",
        uses=_of(
            "db.backends.base.client:BaseDatabaseClient.", "runshell", "settings_to_cmd_args_env"
        ),
        guards_data=True,
    ),
    Feature(
        "give a queryset a consistency level",
        uses=(
            *_of(
                "db.models.query:QuerySet.", "_chain", "_clone", "_combinator_query", "_fetch_all"
            ),
            "db.models.query#_result_cache",
        ),
        guards_data=True,
    ),
    Feature(
        "save and delete its own rows without sending model signals",
        uses=(
            *_of("db.models.base:", "ModelState", "Model._save_table", "Model.save_base"),
            "db.models.deletion:Collector._has_signal_listeners",
            *_of("db.models.query#", "_db", "_result_cache"),
            "db.transaction:mark_for_rollback_on_error",
        ),
        guards_data=True,
    ),
    # -- migrations -----------------------------------------------------------------------------
    Feature(
        "rebuild a table in one transaction while the site writes to it",
        uses=(
            *_of(
                "db.backends.sqlite3.schema:DatabaseSchemaEditor.",
                *("_alter_many_to_many", "_remake_table"),
            ),
            *_of("db.backends.base.schema#", "atomic_migration", "collect_sql"),
        ),
        guards_data=True,
    ),
    Feature(
        "commit a migration together with its record",
        uses=("core.management.commands.migrate:Command.migration_progress_callback",),
        wraps_on_objects=_of("db.migrations.migration:Migration.", "apply", "unapply"),
        guards_data=True,
    ),
    # -- other apps -----------------------------------------------------------------------------
    Feature(
        "combine its management commands with those of other apps",
        uses=("core.management:find_commands",),
        patches={
            "core.management:load_command_class": commands.choosing_app,
            "core.management.base:BaseCommand.__init__": commands.adding_guarantees,
        },
        guards_data=True,
    ),
    Feature(
        "run the raftnode and the operator's commands although an app is broken",
        uses=(
            "apps.registry#app_configs",
            "core.checks.registry:CheckRegistry.get_checks",
            "db.backends.signals:connection_created",
        ),
        wraps_on_objects=(
            *_of("apps.config:AppConfig.", "import_models", "ready"),
            "dispatch.dispatcher:Signal.send",
        ),
    ),
    # -- requests -------------------------------------------------------------------------------
    Feature(
        "run a view again with its request as it was",
        uses=(
            *_of("http.request#", "_body", "_files", "_post", "_read_started", "_stream"),
            *_of("http.request#", "_upload_handlers", "_mutable"),
            "contrib.messages.middleware#_messages",
            "db.models.base:ModelState",
            *("utils.functional:empty", "utils.functional#_wrapped"),
        ),
        wraps_on_objects=("http.request:HttpRequest._load_post_and_files",),
        when=_retries_requests,
        guards_data=True,
    ),
    Feature(
        "pass large messages between raftnodes",
        uses=("http.request#_body",),
    ),
    Feature(
        "answer 503 if the cluster cannot save a session",
        uses=("contrib.sessions.middleware#SessionStore",),
        patches={
            "contrib.sessions.middleware:SessionMiddleware.process_response": (
                requests.saving_sessions
            ),
            "contrib.sessions.middleware:SessionMiddleware.__init__": (
                requests.saving_sessions_in_subclasses
            ),
        },
        when=_has_sessions,
    ),
    # Django reads `ATOMIC_REQUESTS` anew for each request, and tests set it without a signal.
    Feature(
        "let GET, HEAD and OPTIONS under `ATOMIC_REQUESTS` read without the write lock",
        uses=("db.transaction#_non_atomic_requests",),
        patches={"core.handlers.base:BaseHandler.make_view_atomic": requests.reading_side_by_side},
    ),
    Feature(
        "read through a `DatabaseCache` while the cluster takes no writes",
        uses=("core.cache.backends.db#cache_model_class",),
        patches={
            "core.cache.backends.db:DatabaseCache.get_many": database_cache.reading,
            "core.cache.backends.db:DatabaseCache._base_delete_many": database_cache.deleting,
            "core.cache.backends.db:DatabaseCache._base_set": database_cache.if_possible,
        },
        when=database_cache.is_replicated,
    ),
    # -- the admin ------------------------------------------------------------------------------
    Feature(
        "name the view or command behind a slow write",
        uses=("urls.resolvers#_func_path",),
        patches={
            "core.handlers.base:BaseHandler.get_response": callers.in_request,
            "core.handlers.base:BaseHandler.get_response_async": callers.in_async_request,
            "core.management.base:BaseCommand.execute": callers.in_command,
        },
    ),
    Feature(
        "serve the admin's cluster page without a majority",
        uses=("contrib.messages.middleware#_messages",),
        patches={
            "core.handlers.base:BaseHandler.get_response": requests.reading_locally,
            "core.handlers.base:BaseHandler.get_response_async": requests.reading_locally,
        },
        when=_installed("django.contrib.admin"),
    ),
    # -- shards ---------------------------------------------------------------------------------
    Feature(
        "follow relations and natural keys between a shard and another database",
        patches={
            "db.models.manager:BaseManager.db_manager": shards.db_manager,
            "db.models.sql.compiler:select_related_descend": shards.select_related_descend,
        },
        when=_installed("raftdjango.shards"),
        guards_data=True,
    ),
    Feature(
        "keep one table of content types for all shards",
        patches={
            "contrib.contenttypes.models:ContentType.get_object_for_this_type": (
                shards.get_object_for_this_type
            ),
            "contrib.contenttypes.management:RenameContentType.database_forwards": (
                shards.rename_content_type
            ),
            "contrib.contenttypes.management:RenameContentType.database_backwards": (
                shards.rename_content_type
            ),
        },
        when=_installed("raftdjango.shards", "django.contrib.contenttypes"),
        guards_data=True,
    ),
    Feature(
        "refuse the objects and keys of another shard in filters and fixtures",
        uses=(
            *_of("db.models.fields.related_lookups:", "RelatedExact", "RelatedIn"),
            "core.management.commands.loaddata:Command.save_obj",
        ),
        when=_installed("raftdjango.shards"),
        guards_data=True,
    ),
    Feature(
        "have each shard count its automatic keys in a range of its own",
        uses=("db.backends.base.operations:BaseDatabaseOperations.sequence_reset_by_name_sql",),
        when=_installed("raftdjango.shards"),
        guards_data=True,
    ),
    Feature(
        "check the admin's options for joins between a shard and another database",
        uses=("contrib.admin.sites:all_sites", "contrib.admin.sites#_registry"),
        when=_installed("raftdjango.shards", "django.contrib.admin"),
    ),
    # -- the project's tests --------------------------------------------------------------------
    Feature(
        "run the project's tests without a raftnode",
        uses=(
            *_of(
                "db.backends.base.creation:BaseDatabaseCreation.",
                *("_clone_test_db", "_create_test_db", "_destroy_test_db", "_get_test_db_name"),
                *("_get_database_display_str", "get_test_db_clone_settings", "set_as_test_mirror"),
                "setup_worker_connection",
            ),
            "db.backends.base.base#savepoint_ids",
            "db.transaction#_from_testcase",
        ),
    ),
)

patched: set[Feature] = set()
"""The features whose patches are made. These stay, since other code may have wrapped them since."""


def patch_django() -> None:
    """Make the patches that the project needs and does not have yet."""
    for feature in FEATURES:
        is_due = feature.patches and feature not in patched and feature.is_needed()
        if is_due and not feature.missing():
            patched.add(feature)
            feature.make_patches()


@receiver(setting_changed)
def _follow_settings(*, setting: str, **kwargs: Any) -> None:
    if setting in {"CACHES", "DATABASES", "DATABASE_ROUTERS", "INSTALLED_APPS", "SESSION_ENGINE"}:
        patch_django()


def _locate(name: str) -> tuple[Any, str]:
    """Return the class or module that has a name, and the name's last part."""
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    return resolve_name(f"{module}:{owner}"), attribute


def _exists(name: str, prefix: str = Feature.prefix) -> bool:
    name = prefix + name
    module, _, attribute = name.partition("#")
    try:
        return attribute in _names_in(module) if attribute else hasattr(*_locate(name))
    except (AttributeError, ImportError):
        return False


@cache
def _names_in(module: str) -> frozenset[str]:
    """Return the names in a module's code. Its loader has that as it was before anyone's patches."""
    spec: Any = find_spec(module)
    codes = [spec.loader.get_code(spec.name)]
    for code in codes:
        codes.extend(each for each in code.co_consts if isinstance(each, CodeType))
    return frozenset(name for code in codes for name in code.co_names)
