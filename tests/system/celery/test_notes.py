"""Tests of reading the notes file while other processes append to it."""

from types import SimpleNamespace

from tests.system.celery.machines import Machines


def test_partially_written_note_is_skipped_until_complete(tmp_path):
    machines = SimpleNamespace(notes_file=tmp_path / "notes")
    machines.notes_file.write_text('{"kind": "run", "n": 1}\n{"kind": "ru')
    assert Machines.notes(machines, "run") == [{"kind": "run", "n": 1}]
    with machines.notes_file.open("a") as file:
        file.write('n", "n": 2}\n')
    assert [note["n"] for note in Machines.notes(machines, "run")] == [1, 2]
