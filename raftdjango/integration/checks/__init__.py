"""System checks for raftdjango. Importing this package registers them with Django.

The checks must report all configuration errors in one run and must never raise an exception. They
therefore read the `RAFTDJANGO` setting through `LenientSettings` instead of `conf.get_settings()`,
which raises on the first error.

Every process imports this package, so a check imports an optional feature only after it has found
that feature in the settings.

A check that predicts a wrong result, a loss or a leak on this site is an error. A check that only
guesses is a warning of `check --deploy`. The tags `NODE_CHECKS` and `SERVER_CHECKS` select the
errors that also stop the raftnode or a web server.

Every check id is documented in docs/ref/checks.md and is never reused. A warning that becomes an
error keeps its id, because sites list ids in `SILENCED_SYSTEM_CHECKS`. The ids are grouped by
topic:

* 001-019: settings
* 021-039: databases
* 041-059: security and production
* 061-079: request handling
* 091-099: compatibility with Django
* 101-139: dependencies on one machine or on another server, and other apps
"""

from __future__ import annotations

from raftdjango.integration.checks import (  # noqa: F401
    atomic_requests,
    backups,
    caches,
    channel_layers,
    commands,
    compressor,
    databases,
    django_internals,
    local_state,
    middleware,
    other_apps,
    pending_migrations,
    production,
    security,
    servers,
    settings,
    shards,
    storages,
    task_queues,
    web_server,
)
