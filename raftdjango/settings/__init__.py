"""Helpers that a project calls at the end of its settings modules.

They only compute ordinary settings, and calling them twice has the same result as calling them
once. They run before Django is set up, so they must not read `django.conf.settings` or import apps.

    features.py     `configure()`: the database, the cache, uploads, Celery and Channels
    production.py   `configure_production()`: the machines, secrets, HTTPS and static files
    proxy.py        the domains or the load balancer that the proxy serves
    containers.py   the environment variables that configure a container
    backups.py      the locations of the archive and the daily backups
    aliases.py      finds the other aliases of a replicated database
    data_paths.py   moves data files out of the checkout
    queue_workers.py  the workers of task queues other than Celery
    log_files.py    sets up logging on a computer without the servers' log directories
    mail.py         the mail server and the recipients of alerts
    project_threads.py  keeps our own processes from running the apps' threads
    arguments.py    errors for invalid arguments
    namespace.py    edits the variables of a settings module

`deploy.py` declares the keys of `DEPLOY`, and reads that setting for all other code.
`missing_variables.py` explains why the settings don't load on the developer's computer, and
`leftovers/` finds the values from development that remain in production.
"""

from raftdjango.settings.features import configure
from raftdjango.settings.production import configure_production

__all__ = ["configure", "configure_production"]
