"""A job's processes are terminated when the process that holds the job's lock dies."""

import subprocess
import sys

from tests.support.waiting import TIMEOUT_S

RUN = (
    "import sys; from raftdjango.ops.cron.job_process import run_program; "
    "run_program(sys.argv[1:], {}, lambda: False)"
)


def test_the_program_and_its_children_die_with_their_parent():
    command = [sys.executable, "-c", RUN, "sh", "-c", "sleep 600 & echo started; wait"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout.readline() == b"started\n"
        parent.kill()
        # The output ends only when every process that has inherited the pipe is gone.
        assert parent.communicate(timeout=TIMEOUT_S) == (b"", None)
