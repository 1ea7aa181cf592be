"""Read what a test host and its services use."""

from __future__ import annotations

import re
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from statistics import mean

from tests.system.hosts.host import Host
from tests.system.hosts.memory import MB, read_counters

SERVICES = ["raftnode", "web", "celery", "beat", "alerts", "proxy"]
SAMPLE_INTERVAL_S = 1

Figures = dict[str, float]


def measure_idle(hosts: list[Host], seconds: float) -> list[Figures]:
    """Watch the hosts for this long, and return the figures of each host."""
    before = {host: _totals(host) for host in hosts}
    samples: dict[Host, list[float]] = {host: [] for host in hosts}
    started_at = time.monotonic()
    while time.monotonic() < started_at + seconds:
        time.sleep(SAMPLE_INTERVAL_S)
        for host in hosts:
            samples[host].append(host.memory.used_mb())
    hours = (time.monotonic() - started_at) / 3600
    after = {host: _totals(host) for host in hosts}
    return [
        {
            "Idle memory (MiB)": mean(samples[host]),
            "Peak memory while idle (MiB)": max(samples[host]),
            **_memory_of_services(host),
            **{name: (total - before[host][name]) / hours for name, total in after[host].items()},
        }
        for host in hosts
    ]


def _totals(host: Host) -> Figures:
    """Return the counters, under the labels of their hourly rates."""
    totals = {"Idle CPU time (s per hour)": _cpu_s(host.cgroup)}
    for name in SERVICES:
        group = host.cgroup / f"boot/system.slice/mysite-{name}.service"
        totals[f"Idle CPU time of `{name}` (s per hour)"] = _cpu_s(group)
    totals["Idle disk writes (MiB per hour)"] = host.written_bytes() / MB
    return totals


def _cpu_s(group: Path) -> float:
    return read_counters(group / "cpu.stat")["usage_usec"] / 1e6


def _memory_of_services(host: Host) -> Figures:
    """Return proportional set sizes, which divide each shared page among its processes."""
    sizes_kb: Counter[str] = Counter()
    for path in host.cgroup.rglob("cgroup.procs"):
        name = path.parent.stem.removeprefix("mysite-")
        with suppress(FileNotFoundError):
            sizes_kb[name] += sum(map(_proportional_size_kb, path.read_text().split()))
    figures = {f"Idle memory of `{name}` (MiB)": sizes_kb.pop(name) / 1024 for name in SERVICES}
    return figures | {"Idle memory of other processes (MiB)": sizes_kb.total() / 1024}


def _proportional_size_kb(pid: str) -> int:
    try:
        summary = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return int(re.findall(r"^Pss: +(\d+)", summary, re.MULTILINE)[0])
