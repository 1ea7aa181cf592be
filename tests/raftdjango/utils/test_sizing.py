"""The number of processes follows the machine's memory and cores."""

import os

import pytest

from raftdjango.utils import memory
from raftdjango.utils.sizing import MachineSize, local_size


@pytest.mark.parametrize(
    ("mebibytes", "cores", "expected"),
    [
        (0, 8, (2, 1)),
        (960, 2, (2, 1)),
        (1900, 1, (3, 1)),
        (1900, 2, (4, 2)),
        (3900, 2, (5, 2)),
        (7800, 4, (9, 4)),
        (256_000, 64, (16, 16)),
    ],
)
def test_the_scarcer_resource_decides(mebibytes, cores, expected):
    size = MachineSize(mebibytes * 2**20, cores)
    assert (size.web_workers(), size.task_processes()) == expected


@pytest.mark.parametrize(("mebibytes", "expected"), [(768, (2, 1)), (8192, (2, 2))])
def test_a_maximum_never_adds_processes(mebibytes, expected):
    size = MachineSize(mebibytes * 2**20, 8)
    assert (size.web_workers(2), size.task_processes(2)) == expected


def test_limits_of_a_cgroup_apply(tmp_path, monkeypatch):
    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    monkeypatch.setattr(memory, "ROOT", tmp_path)
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1, 2, 3})
    assert local_size() == (0, 4)
    write("proc/meminfo", "MemTotal: 16 kB\nMemAvailable: 1 kB\n")
    write("proc/self/cgroup", "0::/slice/unit\n")
    write("sys/fs/cgroup/slice/unit/cpu.max", "max 100000\n")
    assert local_size() == (16384, 4)
    write("sys/fs/cgroup/slice/cpu.max", "150000 100000\n")
    write("sys/fs/cgroup/slice/memory.max", "900\n")
    write("sys/fs/cgroup/slice/memory.stat", "anon 500\n")
    assert local_size() == (900, 2)
