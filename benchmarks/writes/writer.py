"""A writer process, which prints `ready`, waits for a line, writes for a while and prints JSON."""

from __future__ import annotations

import json
import sys
import time

import django

from benchmarks.writes.workloads import WORKLOADS


def main() -> None:
    workload = sys.argv[1]
    owner = int(sys.argv[2])
    seconds = float(sys.argv[3])
    django.setup()
    step = WORKLOADS[workload](owner)
    step(0)
    print("ready", flush=True)
    sys.stdin.readline()
    latencies_s = []
    rows = 0
    n = 0
    end = time.perf_counter() + seconds
    started = before = time.perf_counter()
    while before < end:
        n += 1
        rows += step(n)
        after = time.perf_counter()
        latencies_s.append(after - before)
        before = after
    report = {
        "elapsed_s": before - started,
        "rows": rows,
        "latencies_s": latencies_s,
    }
    print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main()
