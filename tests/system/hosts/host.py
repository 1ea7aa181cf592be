"""A Debian host whose process 1 is systemd, running in Linux namespaces.

Its disk is an overlay on the Debian tree. Every boot gets new namespaces and a new control
group, so only the disk survives a reboot.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import threading
import uuid
from pathlib import Path
from typing import NamedTuple

from tests.support.waiting import TIMEOUT_S
from tests.system.hosts import authority, disks, image, memory, network, sandbox
from tests.system.hosts.network import ip
from tests.system.hosts.waiting import wait_until

BOOT_SCRIPT = Path(__file__).with_name("boot.sh")
SSH_USER = "admin"
SSH_USER_ID = 1000
NAS = sandbox.DIRECTORY / "nas"
"""The shared directory that every host mounts at `/mnt/nas`."""
JOIN_CGROUP = ["sh", "-ec", 'echo $$ > "$0/cgroup.procs"; exec "$@"']
ENVIRONMENT = {"HOME": "/root", "LANG": "C.UTF-8", "PATH": "/usr/local/bin:/usr/sbin:/usr/bin"}


class Server(NamedTuple):
    """A kind of host."""

    debian: image.Debian
    is_limited: bool
    """Whether the host has the memory and the disk of a small rented server."""


SMALL_SERVER = Server(image.DEBIAN_13, is_limited=True)
QUICK_SERVER = Server(image.DEBIAN_12, is_limited=False)
"""Keeps its disk in memory, and needs neither loop devices nor a memory controller."""


class Host:
    """The host `nN` at `10.0.0.N`, whose user `admin` accepts the given SSH keys and has sudo."""

    def __init__(self, number: int, server: Server, authorized_keys: str, logs: Path) -> None:
        self.name = f"n{number}"
        self.address = f"10.0.0.{number}"
        self.mac_address = f"02:00:00:00:00:{number:02x}"
        self.cgroup = sandbox.cgroup() / self.name
        self.cgroup.mkdir()
        self.memory = memory.Memory(self.cgroup) if server.is_limited else None
        self._server = server
        self._authorized_keys = authorized_keys
        self._logs = logs
        self._disk = sandbox.DIRECTORY / self.name
        self._supervisor: threading.Thread | None = None
        self._unshare: subprocess.Popen | None = None
        self._completed_boots = 0

    def __repr__(self) -> str:
        return self.name

    @property
    def is_on(self) -> bool:
        return self._supervisor is not None and self._supervisor.is_alive()

    def power_on(self) -> None:
        """Start booting, from an empty disk if the host has no disk yet."""
        assert not self.is_on, f"{self} is already on."
        if not self._disk.exists():
            self._create_disk()
        self._supervisor = threading.Thread(target=self._supervise, daemon=True)
        self._supervisor.start()

    def wait_until_booted(self) -> None:
        def has_booted() -> bool:
            assert self.is_on, f"{self} did not boot. See {self._logs / self.name}-console.log."
            if self._systemd_pid() is None or not self.path("/run/systemd/private").exists():
                return False
            state = self.run("systemctl is-system-running --wait", check=False)
            return state in ("running", "degraded")

        wait_until(has_booted, f"{self} to boot")
        wait_until(lambda: self.address in self.run("ip -brief address"), f"the address of {self}")

    def reboot(self) -> None:
        """Shut down through systemd, and wait until the host has booted again."""
        boots = self._completed_boots
        # The shutdown can kill systemctl before it exits.
        self.run("systemctl reboot", check=False)
        wait_until(lambda: self._completed_boots > boots, f"{self} to shut down")
        self.wait_until_booted()

    def power_off(self) -> None:
        """Disconnect the host, and then kill its processes, so that no peer sees a socket close."""
        self.save_journal()
        ip("link", "set", self.name, "nomaster")
        os.kill(self._systemd_pid(), signal.SIGKILL)
        self._supervisor.join()

    def wipe(self) -> None:
        """Power off and delete the disk. The next boot is an empty machine with a new SSH key."""
        if self.is_on:
            self.power_off()
        if not self._disk.exists():
            return
        if self._server.is_limited:
            disks.unmount(self._disk)
        shutil.rmtree(self._disk)

    def written_bytes(self) -> int:
        return disks.written_bytes(self._disk)

    def journal_commits(self) -> int:
        return disks.journal_commits(self._disk)

    def back_up(self) -> None:
        """Make a daily backup in the backup service's sandbox, whether or not one is due."""
        unit = "/etc/systemd/system/mysite-backup.service"
        self.run(
            f"sed 's/ --retry$//' {unit} > /run/systemd/system/backup-now.service; "
            "systemctl daemon-reload; systemctl start backup-now"
        )

    def run(self, script: str, *, check: bool = True) -> str:
        """Run a shell script as root, without SSH, and return its output."""
        result = subprocess.run(
            ["nsenter", f"--target={self._systemd_pid()}", "--all", "sh", "-ec", script],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        if check:
            output = result.stdout + result.stderr
            assert result.returncode == 0, f"`{script}` failed on {self}:\n{output}"
        return result.stdout.strip()

    def path(self, path: str) -> Path:
        """Return a path to the running host's file. It must not go through an absolute symlink."""
        return Path(f"/proc/{self._systemd_pid()}/root{path}")

    def save_journal(self) -> None:
        """Write the journal of all boots to a log file. Each disk has its own file."""
        machine_id = (self._disk / "upper/etc/machine-id").read_text()[:6]
        journal = self.run("journalctl --no-pager --output=short-precise", check=False)
        (self._logs / f"{self.name}-journal-{machine_id}.log").write_text(journal + "\n")

    def _systemd_pid(self) -> int | None:
        if unshare := self._unshare:
            try:
                children = Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text()
            except (FileNotFoundError, ProcessLookupError):
                return None
            if children:
                return int(children)
        return None

    def _supervise(self) -> None:
        # The kernel reports the reboot of a process namespace as SIGHUP.
        while self._boot_and_wait() == -signal.SIGHUP:
            pass

    def _boot_and_wait(self) -> int:
        cgroup = self.cgroup / "boot"
        cgroup.mkdir()
        ip("netns", "add", self.name)
        host_end = ["name", "eth0", "address", self.mac_address, "netns", self.name]
        bridge_end = [self.name, "up", "master", network.BRIDGE]
        ip("link", "add", *bridge_end, "type", "veth", "peer", *host_end)

        debian = self._disk if self._server.is_limited else image.debian(self._server.debian)
        command = [*JOIN_CGROUP, cgroup]
        if self.memory and self.memory.v1_group:
            command += [*JOIN_CGROUP, self.memory.v1_group]
        command += ["nsenter", f"--net=/run/netns/{self.name}"]
        command += ["unshare", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--fork"]
        command += ["sh", BOOT_SCRIPT, debian / "tree", self._disk, NAS]
        command += [debian / "apt", image.wheelhouse(self._server.debian)]
        with (self._logs / f"{self.name}-console.log").open("a") as console:
            self._unshare = subprocess.Popen(
                command,
                env=ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        status = self._unshare.wait()

        self._unshare = None
        ip("link", "delete", self.name)
        ip("netns", "delete", self.name)
        sandbox.remove_cgroup(cgroup)
        self._completed_boots += 1
        return status

    def _create_disk(self) -> None:
        """Write the files that a hosting provider would configure on a new machine."""
        self._disk.mkdir()
        if self._server.is_limited:
            # With a shared tree, only one host would be charged for the memory of Debian's programs.
            disks.mount(self._disk, image.debian(self._server.debian))
            (self._disk / "meminfo").write_text(memory.meminfo())
        for directory in ("upper", "work", "root"):
            (self._disk / directory).mkdir()
        upper = self._disk / "upper"
        files = {
            "etc/apt/sources.list": f"deb [trusted=yes] file:{image.APT_REPOSITORY} ./\n",
            "etc/hostname": f"{self.name}\n",
            "etc/hosts": f"{network.ETC_HOSTS}127.0.1.1 {self.name}\n",
            "etc/machine-id": f"{uuid.uuid4().hex}\n",
            "etc/pip.conf": f"[global]\nno-index = true\nfind-links = {image.WHEELHOUSE}\n",
            "etc/resolv.conf": network.RESOLV_CONF,
            "etc/sudoers.d/admin": f"{SSH_USER} ALL=(ALL) NOPASSWD: ALL\n",
            "etc/systemd/network/eth0.network": (
                "[Match]\nName=eth0\n"
                f"[Network]\nAddress={self.address}/24\nLinkLocalAddressing=no\nIPv6AcceptRA=no\n"
            ),
            # Debian 13 lets /tmp use half of the memory, but the kernel knows only the real size.
            "etc/systemd/system/tmp.mount.d/size.conf": (
                f"[Mount]\nOptions=mode=1777,nosuid,nodev,size={memory.SIZE_MB // 2}M\n"
            ),
            "etc/uv/uv.toml": image.UV_CONFIG,
            f"home/{SSH_USER}/.ssh/authorized_keys": self._authorized_keys,
        }
        # Installing the package ca-certificates adds these files to the system's trust store.
        for path in (authority.API_CERTIFICATE, authority.ROOT_CERTIFICATE):
            files[f"usr/local/share/ca-certificates/pebble-{path.name}"] = path.read_text()
        for name, text in files.items():
            (upper / name).parent.mkdir(parents=True, exist_ok=True)
            (upper / name).write_text(text)
        home = upper / "home" / SSH_USER
        for path in (home, *home.rglob("*")):
            os.chown(path, SSH_USER_ID, SSH_USER_ID)
        (upper / "etc/ssh").mkdir()
        generate_ssh_key(upper / "etc/ssh/ssh_host_ed25519_key")


def generate_ssh_key(path: Path) -> None:
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", path], check=True)
