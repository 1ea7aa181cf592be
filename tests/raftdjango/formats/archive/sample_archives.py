"""Helpers that fill a sample archive and corrupt its files."""

from __future__ import annotations

from raftdjango.formats.entries import Barrier
from tests.support.archive.writing import START_MS


def add(source, count, time_ms=None):
    for number in range(count):
        source.apply(Barrier(), time_ms=time_ms and time_ms + 1000 * number)
    return source.flush()[0]


def at(seconds):
    return START_MS + int(1000 * seconds)


def flip_a_bit(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
