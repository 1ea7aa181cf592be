"""`python -m benchmarks.idle` measures what an idle database costs a raftnode.

Two three-node clusters run side by side, one of them with additional unused databases. The
difference in resource usage per node is divided by the number of additional databases.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import mean

from benchmarks.processes import threads_cpu_s
from tests.support.harness import ROOT, Cluster

SETTLING_S = 8
"""New databases need a few seconds to reach the latest format version and balance their leaders."""
SETTINGS = """
from tests.support.project.settings import *
for n in range({count}):
    default = DATABASES["default"]
    DATABASES[f"idle{{n}}"] = default | {{"NAME": f"{{default['NAME']}}.{{n}}"}}
"""


def usage(cluster: Cluster, name: str) -> dict[str, float]:
    """Return a node's resource usage so far."""
    process = Path("/proc", str(cluster.nodes[name].pid))
    files = [path for path in (cluster.directory / name).rglob("*") if path.is_file()]
    return {
        "processor": threads_cpu_s(cluster.nodes[name].pid),
        "MiB of disk": sum(path.stat().st_blocks for path in files) / 2048,
        "MiB of memory": int((process / "statm").read_text().split()[1]) / 256,
        "descriptors": len(list(process.glob("fd/*"))),
        "threads": len(list(process.glob("task/*"))),
    }


def difference(small: Cluster, large: Cluster) -> dict[str, float]:
    pairs = [(usage(small, name), usage(large, name)) for name in small.names]
    return {key: mean(more[key] - less[key] for less, more in pairs) for key in pairs[0][0]}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.idle", description=__doc__)
    parser.add_argument("--databases", type=int, default=32)
    parser.add_argument("--seconds", type=float, default=20)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        os.environ["PYTHONPATH"] = os.pathsep.join([str(ROOT), directory])
        clusters = []
        for count in (0, options.databases):
            Path(directory, f"idle_{count}.py").write_text(SETTINGS.format(count=count))
            cluster = Cluster(
                Path(directory, str(count)), django_settings=f"idle_{count}", forks=False
            )
            clusters.append(stack.enter_context(cluster))
            cluster.start()
        for cluster in clusters:
            cluster.await_level("n1")
        time.sleep(SETTLING_S)
        before = difference(*clusters)
        time.sleep(options.seconds)
        after = difference(*clusters)
    used_s = after.pop("processor") - before["processor"]
    for what, figure in {"% of a processor": 100 * used_s / options.seconds, **after}.items():
        print(f"{figure / options.databases:6.2f} {what}")


if __name__ == "__main__":
    main()
