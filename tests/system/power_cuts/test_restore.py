"""A restore that is interrupted by a power cut takes effect on all machines or on none."""

from __future__ import annotations

import secrets

from tests.system.power_cuts.steps import Step, steps


@steps(Step(r"/given/[0-9a-f]+\."), Step(r"/given/.*\.sqlite3$"))
def test_cut_on_all_machines_during_a_restore(site, tmp_path, at_each_step):
    backup = str(tmp_path / "backup.sqlite3")
    site.stop_writing()
    site.worker("n1").call("create_item", "in the backup")
    site.raftctl("n1", "backup", backup)
    restored = site.worker("n1").call("items")

    def scenario(step):
        worker = site.worker("n1")
        worker.call("create_item", secrets.token_hex())
        unchanged = worker.call("items")
        point = site.break_at("n2", *step)
        command = site.begin_raftctl("n1", "restore", backup, "--yes")
        reader = site.worker("n2")
        was_reached = site.run_to(
            point, lambda: command.poll() == 0 and reader.call("items") == restored
        )
        site.cut()
        site.restart()
        site.assert_intact()
        allowed = [restored] if command.poll() == 0 else [restored, unchanged]
        assert site.worker("n3").call("items") in allowed
        return was_reached

    at_each_step(scenario)
    site.assert_recovers()
