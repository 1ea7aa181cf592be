"""A cluster forms even if its machines lose power during their first start."""

from __future__ import annotations

import pytest

from tests.system.power_cuts.steps import DATABASE_CREATION, Step, steps


@steps(DATABASE_CREATION)
@pytest.mark.parametrize("size", [1, 3])
def test_cut_on_all_machines_during_the_first_start(new_site, size, at_each_step):
    def scenario(step):
        site = new_site(size)
        point = site.break_at("n1", *step)
        site.start()
        was_reached = site.run_to(point, site.is_ready)
        site.cut()
        site.start_and_migrate()
        site.assert_recovers()
        return was_reached

    at_each_step(scenario)


@steps(Step(r"identity\.new$", skip=1))
def test_cut_on_one_machine_while_the_others_form_the_cluster(new_site, at_each_step):
    def scenario(step):
        site = new_site()
        point = site.break_at("n1", *step)
        site.start()
        was_reached = site.run_to(point, site.is_ready)
        site.cut("n1")
        site.restart()
        site.assert_intact()
        return was_reached

    at_each_step(scenario)


def test_recover_works_as_soon_as_the_cluster_has_formed(new_site):
    site = new_site(1)
    # The node writes its identity again to add the cluster id, and then accepts writes.
    point = site.break_at("n1", r"identity\.new$", skip=1)
    site.start()
    site.run_to(point)
    site.cut()
    site.raftctl("n1", "recover", "--yes")
    site.restart()
    site.assert_intact()
