"""The backups of a cutover. tests/system/cluster/test_cutover.py restores them."""

from raftdjango.hosting.cutover import migrating


def test_only_the_newest_backups_are_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(migrating, "_directory", lambda alias: tmp_path)
    names = [f"before-restore-2027010{day}T{'0' * 12}.sqlite3" for day in range(2, 6)]
    names.append("before-restore-renamed.sqlite3")
    for name in names:
        (tmp_path / name).touch()

    migrating.prune_restore_points("default")

    assert sorted(path.name for path in tmp_path.rglob("*.sqlite3")) == names[1:]
