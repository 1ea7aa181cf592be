"""Run gunicorn for `DEPLOY["WORKERS"] = "auto"`. The arguments are gunicorn's own."""

from __future__ import annotations

import sys

import gunicorn
from gunicorn.app.wsgiapp import WSGIApplication

from raftdjango.fileio.allocator import freeze_heap
from raftdjango.fileio.sizing import local_size


class Application(WSGIApplication):  # type: ignore[misc]
    """Lets gunicorn's workers keep sharing the memory of the loaded project."""

    def load(self) -> object:
        application = super().load()
        # The views are not imported here, because a fork would lose any thread that they start.
        freeze_heap()
        return application


if __name__ == "__main__":
    # Projects and monitoring tools recognize the server by its program name.
    sys.argv[0] = f"{gunicorn.__path__[0]}/__main__.py"
    sys.argv += ["--workers", str(local_size().web_workers)]
    Application().run()
