"""The available memory respects the limits of a container or a systemd unit."""

import pytest

from raftdjango.utils import memory


@pytest.mark.parametrize(
    ("cgroup", "limits", "expected"),
    [
        ("0::/", {}, 8192),
        ("0::/", {"memory.max": "9000"}, 8192),
        ("0::/", {"memory.max": "900", "memory.stat": "anon 500\nfile 300\nshmem 100"}, 300),
        ("0::/slice/unit", {"slice/unit/memory.max": "max", "slice/memory.max": "500"}, 500),
        ("4:memory:/hidden\n1:cpu:/", {"memory/memory.limit_in_bytes": "700"}, 700),
    ],
)
def test_the_lowest_limit_applies(tmp_path, monkeypatch, cgroup, limits, expected):
    monkeypatch.setattr(memory, "ROOT", tmp_path)
    assert memory.available_memory() == 0
    files = {"proc/meminfo": "MemTotal: 16 kB\nMemAvailable:   8 kB", "proc/self/cgroup": cgroup}
    files |= {f"sys/fs/cgroup/{name}": limit for name, limit in limits.items()}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory.available_memory() == expected
