"""The tests of tasks read the notes while other processes write them."""

from types import SimpleNamespace

from tests.system.celery.machines import Machines


def test_a_note_that_is_half_written_is_left_for_the_next_look(tmp_path):
    machines = SimpleNamespace(notes_file=tmp_path / "notes")
    machines.notes_file.write_text('{"kind": "run", "n": 1}\n{"kind": "ru')
    assert Machines.notes(machines, "run") == [{"kind": "run", "n": 1}]
    with machines.notes_file.open("a") as file:
        file.write('n", "n": 2}\n')
    assert [note["n"] for note in Machines.notes(machines, "run")] == [1, 2]
