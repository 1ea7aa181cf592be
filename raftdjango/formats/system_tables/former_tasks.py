"""The tasks that releases up to 0.9 stored in `PeriodicTask` rows, and that no longer exist."""

FORMER_BACKUP_TASK = "raftdjango.celery.tasks.back_up"
FORMER_HOUSEKEEPING_TASKS = (
    "raftdjango.celery.tasks.clear_sessions",
    "raftdjango.celery.tasks.rehearse",
    "raftdjango.celery.tasks.verify",
)
FORMER_NIGHTLY_TASKS = (FORMER_BACKUP_TASK, *FORMER_HOUSEKEEPING_TASKS)
