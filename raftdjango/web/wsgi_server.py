"""Run gunicorn. Without `--workers`, the number of workers depends on the machine's size.

The option `--max-workers` limits that number. All other arguments are gunicorn's own.
"""

from __future__ import annotations

import argparse
import sys

import gunicorn
from gunicorn.app.wsgiapp import WSGIApplication

from raftdjango.utils.allocator import freeze_heap
from raftdjango.utils.sizing import PROCESSES_MAX, local_size
from raftdjango.web.preloading import restarting_at_first_thread
from raftdjango.web.quick_exit import exit_if_safe


class Application(WSGIApplication):  # type: ignore[misc]
    """Preloads the project, unless the project starts a thread that the workers would not have."""

    def load(self) -> object:
        if "--preload" not in sys.orig_argv:
            return super().load()
        with restarting_at_first_thread([word for word in sys.orig_argv if word != "--preload"]):
            return super().load()


class FrozenApplication(Application):
    """Lets gunicorn's workers keep sharing the memory of the loaded project."""

    def load(self) -> object:
        application = super().load()
        # The views are not imported here, because a fork would lose any thread that they start.
        freeze_heap()
        return application


def main() -> None:
    """Run the server. Each worker also exits through this function."""
    # Projects and monitoring tools recognize the server by its program name.
    sys.argv[0] = f"{gunicorn.__path__[0]}/__main__.py"
    application_class = Application
    if "--workers" not in sys.argv:
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument("--max-workers", type=int, default=PROCESSES_MAX)
        options, arguments = parser.parse_known_args()
        sys.argv[1:] = [*arguments, "--workers", str(local_size().web_workers(options.max_workers))]
        application_class = FrozenApplication
    try:
        application_class().run()
    except SystemExit as error:
        if not error.code:
            exit_if_safe()
        raise


if __name__ == "__main__":
    main()
