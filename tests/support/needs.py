"""The programs that `make test-all` needs besides Python and make, and how to install them.

A test that needs any of these programs is either marked `needs`, or is a real-cluster test that is
not marked `smoke`. `make test` runs neither kind.

`python3 -P tests/support/needs.py debian` prints the missing packages. With `--release`, it also
prints those that only `make test-release` needs.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

DEBIAN_PACKAGES = {
    "aardvark-dns": "aardvark-dns",
    "apt-get": "apt",
    "bwrap": "bubblewrap",
    "caddy": "caddy",
    "chromium": "chromium",
    "curl": "curl",
    "dig": "bind9-dnsutils",
    "docker-compose": "docker-compose",
    "gcc": "gcc",
    "git": "git",
    "git-lfs": "git-lfs",
    "haproxy": "haproxy",
    "initdb": "postgresql",
    "ip": "iproute2",
    "iptables": "iptables",
    "mariadbd": "mariadb-server-core",
    "mkfs.ext4": "e2fsprogs",
    "mmdebstrap": "mmdebstrap",
    "netavark": "netavark",
    "nginx": "nginx-light",
    "pebble": "pebble",
    "podman": "podman",
    "promtool": "prometheus",
    "rabbitmq-server": "rabbitmq-server",
    "redis-server": "redis-server",
    "runc": "runc",
    "sqlite3": "sqlite3",
    "ssh": "openssh-client",
    "systemd-analyze": "systemd",
}
CONTAINER_PROGRAMS = ("aardvark-dns", "docker-compose", "iptables", "netavark", "podman", "runc")
CURRENT_CADDY = "caddy-2.11"
"""The tests need two programs that are both named caddy. Plain "caddy" means Debian's version."""
CONDA_PACKAGES = {
    "actionlint": "actionlint",
    CURRENT_CADDY: "caddy=2.11",
    "python3.15": "python=3.15",
    "weed": "seaweedfs",
}
"""Programs that Debian does not package."""
KUBERNETES_DEBIAN_PACKAGES = {
    "catatonit": "catatonit",
    "conntrack": "conntrack",
    "containerd": "containerd",
    "host-local": "containernetworking-plugins",
    "openssl": "openssl",
}
KUBERNETES_CONDA_PACKAGES = {
    "coredns": "coredns",
    "etcd": "etcd",
    "kube-apiserver": "kubernetes-server",
    "kubectl": "kubernetes-client",
    "kubelet": "kubernetes-node",
}
KUBERNETES_PROGRAMS = (*KUBERNETES_DEBIAN_PACKAGES, *KUBERNETES_CONDA_PACKAGES)
"""Only `make test-kubernetes` needs these programs, so CI does not install them."""
COMPOSE_V2 = "docker-compose-2"
"""The program behind `docker compose`. Debian 12's "docker-compose" is version 1."""
RELEASE_DEBIAN_PACKAGES = KUBERNETES_DEBIAN_PACKAGES | {
    "docker": "docker.io",
    "dockerd": "docker.io",
}
RELEASE_CONDA_PACKAGES = KUBERNETES_CONDA_PACKAGES | {COMPOSE_V2: "docker-compose=2"}
"""What `make test-release` needs in addition to CI's programs."""
FIRST_RELEASE = "28e3a28"
ONLY_PYTHON = "RAFTDJANGO_ONLY_PYTHON"
"""Set by `make test`, so that a missing marker fails even if the program is installed."""


def which(program: str) -> str | None:
    """Return the path of a program, also searching Debian's directories outside `PATH`."""
    assert ONLY_PYTHON not in os.environ, f"mark this test with needs({program!r})"
    if program in {"caddy", "docker"}:
        return shutil.which(f"/usr/bin/{program}")
    if program in {CURRENT_CADDY, COMPOSE_V2}:
        others = [path for path in os.get_exec_path() if Path(path).resolve() != Path("/usr/bin")]
        return shutil.which(program.rpartition("-")[0], path=os.pathsep.join(others))
    # Debian's RabbitMQ in /usr/sbin is a wrapper that switches user and clears the environment.
    postgresql = Path("/usr/lib/postgresql").glob("*/bin")
    directories = ["/usr/lib/rabbitmq/bin", os.environ["PATH"], "/usr/sbin", *map(str, postgresql)]
    directories += ["/usr/lib/podman", "/usr/lib/cni"]
    return shutil.which(program, path=os.pathsep.join(directories))


def find(program: str) -> str:
    """Return the path of a program, or skip the test and say how to install it."""
    import pytest  # CI runs this file before it has installed anything.

    return which(program) or pytest.skip(f"needs {program}: {'; '.join(advice([program]))}")


def missing_packages(packages: dict[str, str]) -> list[str]:
    return [package for program, package in packages.items() if not which(program)]


def advice(programs: list[str]) -> list[str]:
    """Return the commands that install these programs."""
    commands = []
    if debian := _select(DEBIAN_PACKAGES | RELEASE_DEBIAN_PACKAGES, programs):
        commands.append(f"apt-get install --no-install-recommends {' '.join(debian)}")
    if conda := _select(CONDA_PACKAGES | RELEASE_CONDA_PACKAGES, programs):
        commands.append(f"micromamba create -p ~/tools -c conda-forge {' '.join(conda)}")
        commands.append("export PATH=$PATH:~/tools/bin")
    return commands


def _select(packages: dict[str, str], programs: list[str]) -> list[str]:
    return sorted({packages[program] for program in programs if program in packages})


def all_advice(*, for_release: bool = False) -> list[str]:
    """Return the commands that install what is missing for `make test-all`, or for a release."""
    programs = [*DEBIAN_PACKAGES, *CONDA_PACKAGES]
    if for_release:
        programs += [*RELEASE_DEBIAN_PACKAGES, *RELEASE_CONDA_PACKAGES]
    steps = advice([program for program in programs if not which(program)])
    if not which("micromamba"):
        steps.append("# Install micromamba, with which `make` gets the lowest allowed SQLite.")
    if which("git") and not _succeeds("git", "cat-file", "-e", f"{FIRST_RELEASE}^{{commit}}"):
        steps.append("git fetch --unshallow   # Tests of upgrades run the earlier releases.")
    if os.geteuid():
        steps.append("sudo --preserve-env=PATH make test-all   # Some tests become other users.")
    return steps


def _succeeds(*command: str) -> bool:
    return not subprocess.run(command, cwd=Path(__file__).parent, capture_output=True).returncode


if __name__ == "__main__":
    is_conda = "conda" in sys.argv
    packages = CONDA_PACKAGES if is_conda else DEBIAN_PACKAGES
    if "--release" in sys.argv:
        packages |= RELEASE_CONDA_PACKAGES if is_conda else RELEASE_DEBIAN_PACKAGES
    sys.stdout.write(" ".join(missing_packages(packages)))
