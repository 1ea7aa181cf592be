"""List the benchmarks, or run the benchmark that the first argument names."""

from __future__ import annotations

import argparse
import importlib
import os
import shlex
import sys
from collections.abc import Sequence
from typing import NamedTuple

from benchmarks.common.conditions import hardware_and_versions

PROGRAM = "python -m benchmarks"


class Benchmark(NamedTuple):
    name: str
    module: str
    question: str


SUBJECTS = {
    "All features": [
        Benchmark("sweep", "sweep.benchmark", "Which work is slowest, relative to its baseline?"),
    ],
    "Web requests": [
        Benchmark("pages", "pages.benchmark", "How fast is a site, compared with PostgreSQL?"),
        Benchmark("waiting", "pages.waiting", "What does waiting inside a transaction cost?"),
        Benchmark("web", "web.benchmark", "What do the proxy, slow visitors and threads cost?"),
        Benchmark("rush", "rush.benchmark", "What happens when too many visitors arrive?"),
        Benchmark("outages", "pages.outages", "How soon do reads fail in an outage?"),
    ],
    "Writes": [
        Benchmark("rows", "writes.rows", "How many rows can the ORM write per second?"),
        Benchmark("failover", "writes.failover", "How long do writes wait if the leader fails?"),
    ],
    "Operations": [
        Benchmark("backups", "operations.backups", "How long do backups, restores and joins take?"),
        Benchmark(
            "restores", "operations.restores", "What does checking a restore's uploads cost?"
        ),
        Benchmark("undo", "operations.undo.benchmark", "How long do history and undo take?"),
        Benchmark(
            "migrations",
            "operations.migrating.benchmark",
            "How long does a large migration block writes?",
        ),
        Benchmark("bucket", "operations.bucket.benchmark", "How much traffic do backups cause?"),
        Benchmark("deploys", "operations.deploys.benchmark", "How long does a deploy take?"),
        Benchmark("machine", "operations.machine.benchmark", "How large must a machine be?"),
        Benchmark("cost", "operations.containers.cost", "What do idle time and writes cost?"),
        Benchmark("memory", "operations.containers.memory", "How small may a container be?"),
        Benchmark("soak", "operations.soak.benchmark", "Does memory use reach a plateau?"),
    ],
    "Services": [
        Benchmark("cache", "services.cache", "How fast is the cache, compared with Redis?"),
        Benchmark("background", "pages.background", "What do tasks pay for current data?"),
        Benchmark("script", "pages.script", "What does a script pay for current data?"),
        Benchmark("tasks", "services.tasks", "How fast is the Celery broker, compared with Redis?"),
        Benchmark(
            "channels",
            "services.channel_layer",
            "How fast is the channel layer, compared with Redis?",
        ),
    ],
}
BENCHMARKS = {benchmark.name: benchmark for group in SUBJECTS.values() for benchmark in group}


def listing() -> str:
    lines = [f"usage: {PROGRAM} NAME [--help] [OPTION ...]"]
    for subject, group in SUBJECTS.items():
        lines.append(f"\n{subject}:")
        lines.extend(f"  {benchmark.name:12}{benchmark.question}" for benchmark in group)
    return "\n".join(lines)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Return a benchmark's options, together with its `main` function and its `command` line."""
    name, *options = arguments
    if name not in BENCHMARKS:
        sys.exit(f"There is no benchmark named {name!r}.\n\n{listing()}")
    module = importlib.import_module(f"benchmarks.{BENCHMARKS[name].module}")
    parser = argparse.ArgumentParser(
        prog=f"{PROGRAM} {name}",
        description=module.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(main=module.main, command=f"{PROGRAM} {shlex.join(arguments)}")
    module.add_arguments(parser)
    return parser.parse_args(options)


def main(arguments: Sequence[str]) -> None:
    if not arguments or arguments[0] in ("-h", "--help"):
        print(listing())
        return
    options = parse(arguments)
    print(options.command)
    print(hardware_and_versions())
    print(f"The load average is {os.getloadavg()[0]:.1f}.\n", flush=True)
    options.main(options)


if __name__ == "__main__":
    main(sys.argv[1:])
