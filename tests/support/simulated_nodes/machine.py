"""A simulated machine, with its disk and its raftnode."""

from __future__ import annotations

import errno
import os
import random
import shutil
import sqlite3
import struct
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from raftdjango.conf import Settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.database_lock import lock_path
from raftdjango.formats.wire.peer_pb2 import Join
from raftdjango.node.errors import StartupError
from raftdjango.node.member import RaftNode
from raftdjango.node.replica.node import ReplicaNode
from tests.raftcore.storage.disks import PowerCut, PowerCutDisk
from tests.support.harness.disk_faults import beside
from tests.support.simulated_nodes.clockwork import Event, PowerOff, Process, Violation, the_loop

GROUP = "default"
NEVER = 1 << 60
WAL_HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
CHECKPOINT_INFO = 96
"""The offset in SQLite's `-shm` file of the number of checkpointed frames."""


def open_files() -> dict[int, str]:
    """Return the path of each file that the real process has open, by descriptor."""
    found = {}
    # This runs for each kill, and `pathlib` would take most of its time.
    for descriptor in os.listdir("/proc/self/fd"):  # noqa: PTH208
        with suppress(FileNotFoundError):  # The listing's own descriptor is closed by now.
            found[int(descriptor)] = os.readlink(f"/proc/self/fd/{descriptor}")  # noqa: PTH115
    return found


class Disk(PowerCutDisk):
    """The disk of the Raft log, which can lose power at any operation."""

    def __init__(self, machine: Machine, rng: random.Random) -> None:
        super().__init__(NEVER)
        self._machine = machine
        self._rng = rng

    def noise(self, length: int) -> bytes:
        return self._rng.randbytes(length)

    def write(self, file, data: bytes, offset: int) -> None:
        if not self._machine.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super().write(file, data, offset)

    def _operation(self) -> None:
        if not self._machine.is_up:
            raise PowerOff
        self._machine.before_io(self._machine.settings.data_dir)
        try:
            super()._operation()
        except PowerCut:
            self.operations = NEVER
            self._machine.process.alive = False
            the_loop().in_the_world(0.0, self._machine.lose_power)
            raise PowerOff from None


class Machine:
    """A machine, whose name, address and files outlive its processes."""

    def __init__(self, cluster, name: str, settings: Settings) -> None:
        self.cluster = cluster
        self.name = name
        self.rng = cluster.rng_of(f"machine {name}")
        self.directory: Path = cluster.directory / name
        self.directory.mkdir()
        self.databases = {
            group: self.directory / f"{'db' if group == GROUP else group}.sqlite3"
            for group in cluster.groups
        }
        self.database = self.databases[GROUP]
        self.settings = settings
        """Changes to `settings`, `joins` and `observes` take effect at the next start."""
        self.joins = self.observes = False
        """Whether the raftnode is started with `--join` and `--observer`, respectively."""
        self.follows: list[str] = []
        """The `--follow` URLs. If there are any, the raftnode is a replica."""
        self.is_stray = False
        """Whether the machine is outside the cluster, so its log and leader are not checked."""
        self.disk = Disk(self, self.rng)
        self.free_bytes = 100 << 30
        """The free disk space that the raftnode sees. At 0, log writes fail."""
        self.clock_ahead_s = 0.0
        """How far the machine's wall clock is ahead."""
        self.before_applying: Callable[[], object] | None = None
        """A hook that the applier calls before each batch. The hook may wait or raise an error."""
        self.before_io: Callable[[Path], object] = lambda path: None
        """A hook that is called before a process syncs a file or opens a database.

        The hook is also called with `DATA_DIR` before each log operation. It may raise an error or
        call `die`.
        """
        self.process: Process | None = None
        self.node: RaftNode | ReplicaNode | None = None
        self._ended_nodes: list[RaftNode | ReplicaNode | None] = []
        """Former nodes, kept until the cluster closes their files to avoid `ResourceWarning`s."""
        self.has_started = False
        """Whether the latest raftnode has opened its files and started serving."""
        self.is_announced = False
        """Whether the latest raftnode has announced that it is ready."""
        self.startup_error: StartupError | None = None
        self.failure = ""
        """The reason that the latest raftnode exited on its own."""
        self.power_cuts = 0
        self._synced: dict[Path, tuple[bytes, int]] = {}
        """Salt and size of each of SQLite's write-ahead logs when it was last synced."""
        self._synced_marks: dict[Path, bytes] = {}
        cluster.network.machines[self.url] = self

    @property
    def url(self) -> str:
        return self.settings.nodes.get(self.settings.node_id, f"http://{self.name}")

    @property
    def is_up(self) -> bool:
        return self.process is not None and self.process.alive

    def group(self, name: str = GROUP):
        """Return the open `Group` of a member that is up, or None."""
        member = (
            self.node.groups.get(name) if self.is_up and self.node and not self.follows else None
        )
        return member and member.group

    @property
    def serves(self) -> bool:
        """Whether the default group is open."""
        return self.group() is not None

    def status(self):
        """Return the default group's status directly from the raftnode."""
        return self.process.run(self.node.groups[GROUP].status)

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        shutil.rmtree(self.directory)
        self.directory.mkdir()
        self.disk = Disk(self, self.rng)
        self._synced.clear()

    def take_image(self) -> Path:
        """Return an image of the disk. The raftnode may be running."""
        image = Path(tempfile.mkdtemp(prefix="image", dir=self.cluster.directory))
        ignore = shutil.ignore_patterns("*-shm")
        return shutil.copytree(self.directory, image, ignore=ignore, dirs_exist_ok=True)

    def put_image(self, image: Path) -> None:
        """Replace the disk of a stopped machine with an image, and give it a new boot id."""
        self.wipe()
        # Change the boot id but keep its parity, which determines what the next power cut loses.
        self.power_cuts += 2
        shutil.copytree(image, self.directory, dirs_exist_ok=True)

    def move(self, url: str) -> None:
        """Move the machine to another address, and update its own `NODES` setting."""
        machines = self.cluster.network.machines
        settings = self.settings
        if machines.get(settings.url) is self:
            del machines[settings.url]
        machines[url] = self
        self.settings = replace(settings, nodes={**settings.nodes, settings.node_id: url})

    def state(self) -> str:
        """Return a summary of the node's state for failure messages."""
        if not (self.is_up and self.has_started):
            return f"up: {self.is_up}"
        status = self.status()
        return ", ".join(
            f"{name} {status[name]}"
            for name in (
                "role",
                "term",
                "leader",
                "applied_index",
                "last_index",
                "not_ready_reason",
                "stuck_entry",
            )
            if name in status
        )

    def start(self) -> None:
        if self.is_up:
            return
        self.process = Process(the_loop(), self.name, self.rng.uniform(0.98, 1.02))
        self.process.machine = self
        self.node = None
        self.startup_error = None
        self.failure = ""
        self.has_started = self.is_announced = False
        self.process.run(lambda: the_loop().create_task(self._run(self.process)))

    async def _run(self, process: Process) -> None:
        join = Join(url=self.url, observer=self.observes) if self.joins else None
        try:
            if follow := self.follows:
                self.node = ReplicaNode(self.settings, self.databases, follow=follow, url=self.url)
            else:
                self.node = RaftNode(self.settings, self.databases, join=join)
            await self.node.start()
            self.has_started = True
            self.node.tasks.start(self._announce())
            await self.node.run()
            self.failure = self.node.failure
        except StartupError as error:
            self.startup_error = error
            self.failure = f"{error}"
        except Exception:
            the_loop().error = Violation(f"{self.name} crashes: {traceback.format_exc()}")
        self._release()
        self.cluster.on_end(self)

    async def _announce(self) -> None:
        await self.node.ready()
        self.is_announced = True

    def stop(self) -> None:
        """Request a graceful stop, without waiting for it."""
        if self.is_up:
            self.process.after(0, lambda: self.node.request_stop())

    def kill(self) -> None:
        """Kill the raftnode. The operating system keeps what was written."""
        if self.is_up:
            self._end()

    def die(self) -> None:
        """Kill the raftnode from within its own code, at the point of this call."""
        self.process.paused = True
        the_loop().in_the_world(0.0, self.kill)
        with suppress(Violation):  # Unlike a thread, the event loop cannot block here.
            Event().wait()
        raise PowerOff

    def fill_databases(self) -> None:
        """Make the open databases fail with "disk full" as soon as they have to grow."""
        for connection in self.process.connections:
            with suppress(sqlite3.ProgrammingError):  # The connection is already closed.
                connection.execute("PRAGMA max_page_count = 1")

    def lose_power(self) -> None:
        """Kill the raftnode, and discard unsynced writes."""
        self.power_cuts += 1
        self._end()
        self.disk.lose(self.rng)
        for group, database in self.databases.items():
            self._lose_frames(beside(database, "-wal"))
            path = self.settings.group_dir(group) / layout.PROGRESS
            if self.power_cuts % 2 and path.exists():
                path.write_bytes(self._synced_marks.get(path, b""))

    def _end(self) -> None:
        # Closing a database checkpoints it, which a kill would not, so save the files first.
        kept = {}
        databases = [path.resolve() for path in self.databases.values()]
        for database in databases:
            log = beside(database, "-wal")
            shared = beside(database, "-shm")
            kept |= {path: path.read_bytes() for path in (database, log) if path.exists()}
            if shared.exists() and log in kept:
                self._note_checkpoint(log, kept[log], shared.read_bytes())
        self._release()
        for path, content in kept.items():
            # Use a new inode, or SQLite would share state with connections that are still open.
            path.unlink(missing_ok=True)
            path.write_bytes(content)
        for database in databases:
            beside(database, "-shm").unlink(missing_ok=True)

    def _release(self) -> None:
        """Free the threads, connections and file locks of a process that has exited."""
        self._ended_nodes.append(self.node)
        self.process.end()
        locks = {str(lock_path(database)) for database in self.databases.values()}
        for descriptor, name in open_files().items():
            if name in locks or name.startswith(f"{self.settings.data_dir}/"):
                # Keep the descriptor number in use, since the process's objects may still close it.
                os.dup2(self.cluster.closed_file, descriptor)

    # -- database durability across power cuts

    def on_sync(self, path: Path) -> None:
        """Record what becomes durable when the raftnode syncs a file."""
        if path.name == layout.PROGRESS:
            self._synced_marks[path] = path.read_bytes()
        elif path.name in self.databases and not (path / layout.PROGRESS).exists():
            self._synced_marks.pop(path / layout.PROGRESS, None)
        elif path.name.endswith("-wal"):
            with path.open("rb", buffering=0) as log:
                salt = log.read(WAL_HEADER_BYTES)[16:24]
                self._synced[path] = salt, log.seek(0, os.SEEK_END)

    def _note_checkpoint(self, path: Path, log: bytes, shared: bytes) -> None:
        """Record checkpointed frames as synced, although SQLite forgets them on a restart."""
        salt = log[16:24]
        if len(shared) > CHECKPOINT_INFO and shared[32:40] == salt:
            frame = struct.unpack_from(">I", log, 8)[0] + FRAME_HEADER_BYTES
            size = WAL_HEADER_BYTES + frame * struct.unpack_from("=I", shared, CHECKPOINT_INFO)[0]
            synced_salt, synced_size = self._synced.get(path, (b"", 0))
            if synced_salt != salt or synced_size < size:
                self._synced[path] = salt, size

    def _lose_frames(self, path: Path) -> None:
        """Lose random unsynced WAL frames. SQLite syncs its WAL only before a checkpoint."""
        if not path.exists() or path.stat().st_size <= WAL_HEADER_BYTES:
            return
        content = bytearray(path.read_bytes())
        salt, size = self._synced.get(path, (b"", 0))
        durable = max(size, WAL_HEADER_BYTES) if salt == content[16:24] else WAL_HEADER_BYTES
        if durable >= len(content):
            return
        self.cluster.coverage["database lost its newest transactions"] += 1
        del content[self.rng.randint(durable, len(content)) :]
        if len(content) > durable and self.rng.random() < 0.3:
            at = self.rng.randrange(durable, len(content))
            content[at : at + 512] = bytes(len(content[at : at + 512]))
        path.write_bytes(content)
