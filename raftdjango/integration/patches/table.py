"""Registry of the Django internals that raftdjango patches or relies on.

The entries are grouped by feature. A feature's patches are applied only if the project needs the
feature and Django provides all the required names. If a name is missing,
`checks/django_internals.py` reports the feature as unavailable. For that check to run, modules that
`django.setup()` imports must not access any of these names at import time.

The patches are documented in docs/ref/django.md. tests/raftdjango/integration/patches/test_table.py
verifies that both the code and the documentation match this registry.

Names omit the leading `django.` and take one of two forms:

* `module:Class.name` or `module:name` is an attribute of a class or module.
* `module#name` is an attribute that the module sets on individual instances.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from importlib.machinery import SourceFileLoader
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
from raftdjango.integration.patches import (
    callers,
    commands,
    database_cache,
    error_emails,
    get_or_create,
    logins,
    request_reads,
    requests,
    server_checks,
    shards,
    testcases,
    uploads,
)
from raftdjango.middleware import RetryMiddleware
from raftdjango.testing import runs

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

NEWEST_TESTED = (6, 1)
"""The newest Django release series that raftdjango is tested with."""


@dataclass(frozen=True, eq=False)
class Feature:
    """A raftdjango feature that depends on Django internals."""

    prefix: ClassVar[str] = "django."
    """The package prefix that is omitted from the feature's names."""
    title: str
    """A description of the feature that completes the sentence "raftdjango cannot ..."."""
    uses: tuple[str, ...] = ()
    """Internal names that the feature reads, sets, calls or overrides."""
    patches: Mapping[str, Callable[[Any], Any]] = field(default_factory=dict)
    """Maps each function that is patched process-wide to the decorator that wraps it."""
    instance_patches: tuple[str, ...] = ()
    """Methods that the feature wraps on individual instances rather than on their class."""
    condition: Callable[[], bool] = lambda: True
    """A function that returns whether a project with a replicated database needs the feature."""
    protects_data: bool = False
    """Whether the project could read or store incorrect data without this feature."""

    @property
    def names(self) -> tuple[str, ...]:
        """All internal names that the feature depends on."""
        return (*self.uses, *self.patches, *self.instance_patches)

    def is_needed(self) -> bool:
        """Return whether the project's current settings require this feature."""
        return bool(replicated_aliases()) and self.condition()

    def missing_names(self) -> list[str]:
        """Return the required names that the installed version does not provide."""
        return [name for name in self.names if not _exists(name, self.prefix)]

    def apply_patches(self) -> None:
        """Replace each patched attribute with its wrapper."""
        for name, wrap in self.patches.items():
            owner, attribute = _locate(self.prefix + name)
            setattr(owner, attribute, wrap(getattr(owner, attribute)))


def _installed(*names: str) -> Callable[[], bool]:
    return lambda: all(map(apps.is_installed, names))


def _has_sessions() -> bool:
    uses_default_engine = settings.SESSION_ENGINE == global_settings.SESSION_ENGINE
    return apps.is_installed("django.contrib.sessions") or not uses_default_engine


def _retries_requests() -> bool:
    for name in settings.MIDDLEWARE or ():
        # `issubclass()` fails for function-based middleware. Django reports import errors itself.
        with suppress(Exception):
            if issubclass(import_string(name), RetryMiddleware):
                return True
    return False


def _prefixed(prefix: str, *names: str) -> tuple[str, ...]:
    """Return the names with `prefix` prepended to each."""
    return tuple(prefix + name for name in names)


IMPORTED_INTERNALS = (
    "db.backends.base.base:BaseDatabaseWrapper",
    "db.backends.signals:connection_created",
    *_prefixed("db.backends.sqlite3.base:", "DatabaseWrapper", "SQLiteCursorWrapper"),
    "db.backends.sqlite3.client:DatabaseClient",
    "db.backends.sqlite3.creation:DatabaseCreation",
    "db.backends.sqlite3.features:DatabaseFeatures",
    "db.backends.sqlite3.operations:DatabaseOperations",
    "db.backends.sqlite3.schema:DatabaseSchemaEditor",
    "db.backends.utils:CursorWrapper",
    "db.models.deletion:Collector",
    *_prefixed("db.models.sql.compiler:SQL", "Compiler", "AggregateCompiler", "DeleteCompiler"),
    *_prefixed("db.models.sql.compiler:SQL", "InsertCompiler", "UpdateCompiler"),
    *_prefixed("db.models.sql.constants:", "CURSOR", "MULTI", "SINGLE"),
    "db.models.sql.query:Query",
    *_prefixed("db.utils:", "ConnectionHandler", "DatabaseErrorWrapper"),
)
"""Internal names that the database backend imports, mostly to use as base classes.

These names need no system check. If a name is missing, the resulting `ImportError` identifies it.
"""

FEATURES = (
    # Database backend
    Feature(
        "replicate transactions",
        uses=(
            *_prefixed(
                "db.backends.base.base:BaseDatabaseWrapper.",
                "_close",
                "_commit",
                "_prepare_cursor",
                "_rollback",
                "_set_autocommit",
                "close_if_health_check_failed",
                "close_if_unusable_or_obsolete",
                "chunked_cursor",
                "create_cursor",
                "ensure_connection",
                "get_connection_params",
                "get_new_connection",
                "make_cursor",
                "queries_logged",
                "set_autocommit",
                "set_rollback",
                "wrap_database_errors",
            ),
            *_prefixed(
                "db.backends.base.base#", "close_at", "closed_in_transaction", "errors_occurred"
            ),
            *_prefixed("db.backends.base.base#", "in_atomic_block", "run_on_commit"),
            "db.backends.sqlite3.base:SQLiteCursorWrapper.convert_query",
            *_prefixed(
                "db.backends.base.operations:BaseDatabaseOperations.",
                "adapt_json_value",
                "bulk_batch_size",
                "compiler_module",
                "execute_sql_flush",
                "sql_flush",
            ),
            *_prefixed(
                "db.backends.base.base#", "atomic_blocks", "commit_on_exit", "needs_rollback"
            ),
            *_prefixed("db.backends.sqlite3.base#", "init_commands", "transaction_mode"),
            *_prefixed("db.backends.utils:", "debug_transaction", "strip_quotes"),
            "db.backends.sqlite3.base:FORMAT_QMARK_REGEX",
        ),
        protects_data=True,
    ),
    Feature(
        "apply writes to tables whose schema uses Django's SQL functions",
        uses=("db.backends.sqlite3.base:register_functions",),
        protects_data=True,
    ),
    Feature(
        "preserve auto-increment primary keys and `Now()` values when replaying a transaction",
        uses=(
            *_prefixed(
                "db.models.sql.compiler:SQLInsertCompiler.", "assemble_as_sql", "pre_save_val"
            ),
            *_prefixed("db.models.sql.compiler:SQLCompiler.", "as_sql", "compile", "execute_sql"),
            "db.models.sql.compiler#returning_fields",
            "db.models.sql.subqueries#on_conflict",
            "db.models.expressions:DatabaseDefault",
        ),
        protects_data=True,
    ),
    Feature(
        "lock the rows selected by `select_for_update()`",
        uses=(
            "db.backends.base.operations:BaseDatabaseOperations.for_update_sql",
            *_prefixed(
                "db.models.sql.compiler:SQLCompiler.",
                "get_extra_select",
                "get_select_for_update_of_arguments",
            ),
            *_prefixed("db.models.sql.compiler#", "having", "qualify"),
            *_prefixed(
                "db.models.sql.query#",
                "add_q",
                "clear_limits",
                "set_limits",
                "combinator",
                "explain_info",
                "group_by",
                "alias_map",
                "alias_refcount",
                "extra_tables",
                "table_map",
                "select_for_update_nowait",
                "select_for_update_skip_locked",
            ),
        ),
        protects_data=True,
    ),
    Feature(
        "keep `get_or_create()` from creating duplicates",
        uses=("db.backends.base.base#execute_wrappers", "db.models.query#_for_write"),
        patches={
            "db.models.query:QuerySet.get_or_create": get_or_create.prevent_duplicates,
            "db.models.fields.related_descriptors:create_forward_many_to_many_manager": (
                get_or_create.add_in_same_transaction
            ),
        },
        protects_data=True,
    ),
    Feature(
        "keep `dbshell` from writing to the file directly",
        uses=_prefixed(
            "db.backends.base.client:BaseDatabaseClient.", "runshell", "settings_to_cmd_args_env"
        ),
        protects_data=True,
    ),
    Feature(
        "set a consistency level on a queryset",
        uses=(
            *_prefixed(
                "db.models.query:QuerySet.", "_chain", "_clone", "_combinator_query", "_fetch_all"
            ),
            "db.models.query#_result_cache",
        ),
        protects_data=True,
    ),
    Feature(
        "save and delete its own rows without sending model signals",
        uses=(
            *_prefixed("db.models.base:", "ModelState", "Model._save_table", "Model.save_base"),
            "db.models.deletion:Collector._has_signal_listeners",
            *_prefixed("db.models.query#", "_db", "_result_cache"),
            "db.transaction:mark_for_rollback_on_error",
        ),
        protects_data=True,
    ),
    # Migrations
    Feature(
        "rebuild a table in a single transaction during concurrent writes",
        uses=(
            *_prefixed(
                "db.backends.sqlite3.schema:DatabaseSchemaEditor.",
                "_alter_many_to_many",
                "_remake_table",
            ),
            *_prefixed("db.backends.base.schema#", "atomic_migration", "collect_sql"),
        ),
        protects_data=True,
    ),
    Feature(
        "apply and record a migration in the same transaction",
        uses=("core.management.commands.migrate:Command.migration_progress_callback",),
        instance_patches=_prefixed("db.migrations.migration:Migration.", "apply", "unapply"),
        protects_data=True,
    ),
    # Compatibility with other apps
    Feature(
        "combine its management commands with those of other apps",
        uses=("core.management:find_commands",),
        patches={
            "core.management:load_command_class": commands.prefer_app_command,
            "core.management.base:BaseCommand.__init__": commands.mix_in_extensions,
        },
        protects_data=True,
    ),
    Feature(
        "run the raftnode and operator commands when another app fails to load",
        uses=(
            "apps.registry#app_configs",
            "core.checks.registry:CheckRegistry.get_checks",
            "db.backends.signals:connection_created",
        ),
        instance_patches=(
            *_prefixed("apps.config:AppConfig.", "import_models", "ready"),
            "dispatch.dispatcher:Signal.send",
        ),
    ),
    Feature(
        "report an oversized fixture without a traceback",
        uses=("core.management.base:BaseCommand._called_from_command_line",),
    ),
    # Request handling
    Feature(
        "let a request or a bulk command wait only once for the writes that precede it",
        uses=("http.response#file_to_stream", "http.response#is_async"),
        patches={
            "core.handlers.base:BaseHandler.get_response": request_reads.read_current_data,
            "core.handlers.base:BaseHandler.get_response_async": (
                request_reads.read_current_data_async
            ),
            "core.management.base:BaseCommand.execute": request_reads.limit_command_waits,
        },
        protects_data=True,
    ),
    Feature(
        "return HTTP 503 when the cluster is unavailable",
        patches={"core.handlers.exception:handle_uncaught_exception": requests.handle_outages},
    ),
    Feature(
        "restore the original request before retrying a view",
        uses=(
            *_prefixed("http.request#", "_body", "_files", "_post", "_read_started", "_stream"),
            *_prefixed("http.request#", "_upload_handlers", "_mutable"),
            "contrib.messages.middleware#_messages",
            "db.models.base:ModelState",
            "utils.functional:empty",
            "utils.functional#_wrapped",
        ),
        instance_patches=("http.request:HttpRequest._load_post_and_files",),
        condition=_retries_requests,
        protects_data=True,
    ),
    Feature(
        "send large messages between raftnodes",
        uses=("http.request#_body",),
    ),
    Feature(
        "return HTTP 503 when the cluster fails to save a session",
        uses=("contrib.sessions.middleware#SessionStore",),
        patches={
            "contrib.sessions.middleware:SessionMiddleware.process_response": (
                requests.handle_session_errors
            ),
            "contrib.sessions.middleware:SessionMiddleware.__init__": (
                requests.handle_session_errors_in_subclasses
            ),
        },
        condition=_has_sessions,
    ),
    # This patch is applied even if `ATOMIC_REQUESTS` is off. Django reads the option on every
    # request, and tests can enable it without sending `setting_changed`.
    Feature(
        "defer the write lock for GET, HEAD and OPTIONS requests under `ATOMIC_REQUESTS`",
        uses=("db.backends.base.base#execute_wrappers", "db.transaction#_non_atomic_requests"),
        patches={"core.handlers.base:BaseHandler.make_view_atomic": requests.defer_safe_requests},
    ),
    Feature(
        "release the write lock while `authenticate()` hashes a password",
        patches={
            "contrib.auth:_get_compatible_backends": logins.wrap_backends,
            "contrib.auth.hashers:get_hasher": logins.yield_before_hashing,
        },
        condition=_installed("django.contrib.auth"),
    ),
    Feature(
        "make a `DatabaseCache` and cached sessions raise errors in an outage",
        uses=_prefixed("core.cache.backends.db#", "cache_model_class", "_table"),
        patches={
            "core.cache.backends.db:DatabaseCache.get_many": database_cache.track_reads,
            "core.cache.backends.db:DatabaseCache.get_or_set": database_cache.recognize_refill,
            "core.cache.backends.db:DatabaseCache.aget_or_set": (
                database_cache.recognize_async_refill
            ),
            "core.cache.backends.db:DatabaseCache._base_delete_many": (
                database_cache.best_effort_expiry
            ),
            "core.cache.backends.db:DatabaseCache._base_set": database_cache.store_or_raise,
            "contrib.sessions.backends.cache:SessionStore.load": database_cache.keep_session,
            "contrib.sessions.backends.cache:SessionStore.aload": database_cache.keep_session_async,
        },
        condition=database_cache.is_replicated,
    ),
    Feature(
        "store large uploads on the data disk while they arrive",
        patches={
            "core.files.uploadedfile:TemporaryUploadedFile.__init__": uploads.relocate_upload,
            "core.files.uploadhandler:TemporaryFileUploadHandler.receive_data_chunk": (
                uploads.check_upload_space
            ),
            "core.handlers.asgi:ASGIHandler.read_body": uploads.relocate_body,
        },
    ),
    Feature(
        "send `ADMINS` one email about an outage instead of one for each failed request",
        patches={"utils.log:AdminEmailHandler.handle": error_emails.limit_outage_emails},
    ),
    Feature(
        "keep a web server from starting with settings that would lose data",
        patches={
            "core.handlers.base:BaseHandler.load_middleware": server_checks.reject_check_errors
        },
    ),
    # Admin site
    Feature(
        "identify the view or command that caused a slow write",
        uses=("urls.resolvers#_func_path", "contrib.auth.middleware#_acached_user"),
        patches={
            "core.handlers.base:BaseHandler.get_response": callers.track_request,
            "core.handlers.base:BaseHandler.get_response_async": callers.track_async_request,
            "core.management.base:BaseCommand.execute": callers.track_command,
        },
    ),
    Feature(
        "serve the admin's cluster page without a majority",
        uses=("contrib.messages.middleware#_messages",),
        patches={
            "core.handlers.base:BaseHandler.get_response": requests.serve_cluster_page,
            "core.handlers.base:BaseHandler.get_response_async": requests.serve_cluster_page_async,
        },
        condition=_installed("django.contrib.admin"),
    ),
    # Sharding
    Feature(
        "follow relations and natural keys between a shard and another database",
        patches={
            "db.models.manager:BaseManager.db_manager": shards.db_manager,
            "db.models.sql.compiler:select_related_descend": shards.select_related_descend,
        },
        condition=_installed("raftdjango.shards"),
        protects_data=True,
    ),
    Feature(
        "share a single content types table between all shards",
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
        condition=_installed("raftdjango.shards", "django.contrib.contenttypes"),
        protects_data=True,
    ),
    Feature(
        "run each queryset and each prefetch in its own shard",
        uses=(
            "db.models.query:QuerySet._chain",
            *_prefixed("db.models.query#", "_db", "_hints", "_query"),
            "forms.models:fields_for_model",
        ),
        patches={
            "db.models.query:QuerySet.__init__": shards.record_origin,
            "db.models.query:QuerySet.using": shards.using,
            "db.models.query:QuerySet._prefetch_related_objects": shards.prefetch_for_queryset,
            "db.models.query:prefetch_one_level": shards.prefetch_one_level,
            "db.models.sql.query:Query.get_compiler": shards.get_compiler,
            "db.models.sql.query:Query.combine": shards.combine,
        },
        condition=_installed("raftdjango.shards"),
        protects_data=True,
    ),
    Feature(
        "reject objects and keys from other shards in filters and fixtures",
        uses=(
            *_prefixed("db.models.fields.related_lookups:", "RelatedExact", "RelatedIn"),
            "core.management.commands.loaddata:Command.save_obj",
        ),
        condition=_installed("raftdjango.shards"),
        protects_data=True,
    ),
    Feature(
        "assign each shard its own range of auto-increment primary keys",
        uses=("db.backends.base.operations:BaseDatabaseOperations.sequence_reset_by_name_sql",),
        condition=_installed("raftdjango.shards"),
        protects_data=True,
    ),
    Feature(
        "check the admin's options for joins between a shard and another database",
        uses=("contrib.admin.sites:all_sites", "contrib.admin.sites#_registry"),
        condition=_installed("raftdjango.shards", "django.contrib.admin"),
    ),
    # Test support
    Feature(
        "run the project's tests without a raftnode",
        uses=(
            *_prefixed(
                "db.backends.base.creation:BaseDatabaseCreation.",
                "_clone_test_db",
                "_create_test_db",
                "_destroy_test_db",
                "_get_test_db_name",
                "_get_database_display_str",
                "clone_test_db",
                "destroy_test_db",
                "get_test_db_clone_settings",
                "serialize_db_to_string",
                "set_as_test_mirror",
                "setup_worker_connection",
                "test_db_signature",
            ),
            "db.backends.base.base#savepoint_ids",
            "db.transaction#_from_testcase",
        ),
    ),
    Feature(
        "let tests use the cache and uploads without listing their databases",
        uses=(
            "test.testcases:_DatabaseFailure",
            "test.utils:_TestState",
            "test.utils#saved_data",
        ),
        patches={
            "test.testcases:SimpleTestCase._add_databases_failures": (
                testcases.allow_and_isolate_class
            ),
            "test.testcases:SimpleTestCase._setup_and_call": testcases.isolate_test,
            "test.testcases:TransactionTestCase._databases_names": testcases.omit_reserved,
            "test.runner:RemoteTestRunner.run": testcases.separate_worker,
            "test.runner:DiscoverRunner.teardown_test_environment": testcases.finish_run,
        },
        condition=testcases.is_needed,
    ),
)

patched: set[Feature] = set()
"""Features whose patches have been applied.

Patches are never removed because other code may have wrapped the patched functions in the meantime.
"""


def patch_django() -> None:
    """Apply any patches that the project needs and that have not been applied yet."""
    for feature in FEATURES:
        is_pending = feature.patches and feature not in patched and feature.is_needed()
        if is_pending and not feature.missing_names():
            patched.add(feature)
            feature.apply_patches()


@receiver(setting_changed)
def _on_setting_changed(*, setting: str, **kwargs: Any) -> None:
    if setting in {"CACHES", "DATABASES", "DATABASE_ROUTERS", "INSTALLED_APPS", "SESSION_ENGINE"}:
        patch_django()


@receiver(runs.started)
def _on_test_run_started(**kwargs: Any) -> None:
    patch_django()


def _locate(name: str) -> tuple[Any, str]:
    """Resolve a `module:Class.name` string to an `(owner, attribute name)` pair."""
    module, _, path = name.partition(":")
    owner, _, attribute = path.rpartition(".")
    return resolve_name(f"{module}:{owner}"), attribute


def _exists(name: str, prefix: str = Feature.prefix) -> bool:
    name = prefix + name
    module, _, attribute = name.partition("#")
    try:
        if attribute:
            return attribute in _names_in(module)
        return hasattr(*_locate(name))
    except (AttributeError, ImportError):
        return False


@cache
def _names_in(module: str) -> frozenset[str]:
    """Return all attribute and global names that appear in a module's bytecode.

    The bytecode is obtained from the module's loader, so it is not affected by monkey patches.
    """
    spec: Any = find_spec(module)
    loader = spec.loader
    if not hasattr(loader, "get_code"):  # `pytest -p django` imports Django with pytest's loader.
        loader = SourceFileLoader(spec.name, spec.origin)
    code_objects = [loader.get_code(spec.name)]
    # The list grows during iteration so that nested functions and classes are visited too.
    for code in code_objects:
        code_objects.extend(const for const in code.co_consts if isinstance(const, CodeType))
    return frozenset(name for code in code_objects for name in code.co_names)
