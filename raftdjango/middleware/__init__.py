"""Middleware and view decorators for sites that run on multiple machines."""

from typing import TYPE_CHECKING

from raftdjango.utils.lazy_exports import lazy_exports

if TYPE_CHECKING:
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

# Some middleware imports a whole feature, which only the projects that list it should load.
__getattr__ = lazy_exports(
    __name__,
    {
        "ClusterErrorMiddleware": "errors",
        "HealthCheckMiddleware": "health",
        "OverloadMiddleware": "overload",
        "PublicFilesMiddleware": "public_files",
        "ReadYourWritesMiddleware": "read_your_writes",
        "RetryMiddleware": "retry",
        "never_retry": "decorators",
        "retry_on_conflict": "decorators",
    },
)
