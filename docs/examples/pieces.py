"""Transfers a snapshot in chunks over a network that loses a fifth of them."""

import random
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from raftcore import Membership, Snapshot, SnapshotMeta
from raftcore.snapshot_stream import (
    SnapshotReceiver,
    SnapshotSender,
    decode_chunk,
    decode_receipt,
    encode_chunk,
    encode_receipt,
)
from raftcore.storage import DiskSnapshots, SnapshotFailed, SnapshotWriter


class Receiver:
    """The follower's end of the transfer, which writes the chunks to a snapshot store."""

    def __init__(self, folder: Path) -> None:
        self.store, self.receiver = DiskSnapshots(folder), SnapshotReceiver("n2")
        self.writer: SnapshotWriter | None = None
        self.arrived: list[Snapshot] = []

    def receive(self, packet: bytes, now_ms: int) -> bytes:
        """Store a chunk and return its receipt."""
        chunk = decode_chunk(packet)
        done = self.receiver.receive(chunk, now_ms, commit_index=0)  # core.commit_index
        try:
            if done.drop and self.writer is not None:
                self.writer.abort()
            if done.begin is not None:
                self.writer = self.store.begin(done.begin)
            if done.write:
                self.writer.write(done.write)
            if done.commit:
                self.writer.commit()
        except SnapshotFailed:
            return encode_receipt(self.receiver.failed(chunk))
        if done.arrived is not None:
            self.arrived.append(done.arrived)  # core.snapshot_arrived(done.arrived, now_ms)
        return encode_receipt(done.receipt)


def main(folder: Path) -> None:
    store, follower = DiskSnapshots(folder / "n1"), Receiver(folder / "n2")
    writer = store.begin(SnapshotMeta(10, 1, 0, Membership(frozenset({"n1", "n2"}))))
    writer.write(random.Random(1).randbytes(3_000_000))
    message = Snapshot(term=1, leader="n1", session=1, meta=writer.commit())  # from SendSnapshot

    network, now_ms = random.Random(2), 0
    with closing(store.open(message.meta)) as reader:
        sender = SnapshotSender(message, reader.sha256, now_ms=0, bytes_per_s=1 << 20)
    while sender.ok is None:
        wanted = sender.next(now_ms)
        if wanted is None:
            now_ms = sender.next_timer()
            continue
        with closing(store.open(message.meta, wanted.offset)) as reader:
            chunk = sender.chunk(wanted, reader.read(wanted.length))
        if network.random() < 0.2:
            sender.lost(now_ms)  # no answer in time; the sender then asks what has arrived
            continue
        sender.answered(decode_receipt(follower.receive(encode_chunk(chunk), now_ms)), now_ms)
    assert sender.ok  # core.snapshot_sent(to, message, now_ms, ok=sender.ok)
    assert follower.arrived == [message] and follower.store.latest() == message.meta
    print(f"{message.meta.size} bytes in {now_ms} ms")


with TemporaryDirectory() as folder:
    main(Path(folder))
