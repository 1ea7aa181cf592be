"""A writer process, which prints `ready`, waits for a line, writes for a while and prints JSON.

If the line is `beside`, the writer continues until its standard input is closed.
"""

from __future__ import annotations

import json
import resource
import sys
import threading
import time

import django

from benchmarks.workloads import LARGE, WORKLOADS


def cpu_s() -> float:
    """CPU seconds that this process has used."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def main() -> None:
    workload = sys.argv[1]
    owner = int(sys.argv[2])
    seconds = float(sys.argv[3])
    django.setup()
    step = (WORKLOADS | LARGE)[workload](owner)
    step(0)
    print("ready", flush=True)
    reading = threading.Thread(target=sys.stdin.read, daemon=True)
    if sys.stdin.readline() == "beside\n":
        reading.start()
    latencies_s = []
    rows = 0
    n = 0
    cpu = cpu_s()
    end = time.perf_counter() + seconds
    started = before = time.perf_counter()
    while before < end or reading.is_alive():
        n += 1
        rows += step(n)
        after = time.perf_counter()
        latencies_s.append(after - before)
        before = after
    report = {
        "elapsed_s": before - started,
        "cpu_s": cpu_s() - cpu,
        "rows": rows,
        "latencies_s": latencies_s,
    }
    print(json.dumps(report), flush=True)


if __name__ == "__main__":
    main()
