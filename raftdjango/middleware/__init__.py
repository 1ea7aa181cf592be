"""Middleware and view decorators for sites that run on multiple machines."""

from raftdjango.middleware.decorators import never_retry, retry_on_conflict
from raftdjango.middleware.errors import ClusterErrorMiddleware
from raftdjango.middleware.health import HealthCheckMiddleware
from raftdjango.middleware.overload import OverloadMiddleware
from raftdjango.middleware.public_files import PublicFilesMiddleware
from raftdjango.middleware.read_your_writes import ReadYourWritesMiddleware
from raftdjango.middleware.retry import RetryMiddleware

__all__ = [
    "ClusterErrorMiddleware",
    "HealthCheckMiddleware",
    "OverloadMiddleware",
    "PublicFilesMiddleware",
    "ReadYourWritesMiddleware",
    "RetryMiddleware",
    "never_retry",
    "retry_on_conflict",
]
