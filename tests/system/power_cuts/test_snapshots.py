"""Tests that a machine that loses power during a snapshot download recovers after it reboots."""

from __future__ import annotations

import pytest

from tests.system.power_cuts.steps import DATABASE_CREATION, Step, steps

DOWNLOAD = Step(r"copy\..*\.part$")
INSTALLATION = Step(r"copy\.taken$")


@steps(DATABASE_CREATION, INSTALLATION)
@pytest.mark.parametrize("options", [[], ["--join"]], ids=["plain", "join"])
def test_cut_on_a_replacement_machine(site, options, at_each_step):
    def scenario(step):
        # Stop the writers, because the sync of each write would count as a step.
        site.dismiss_workers()
        site.replace_machine("n3")
        point = site.break_at("n3", *step)
        site.start("n3", options=options)
        was_reached = site.run_to(point, site.is_ready)
        site.cut("n3")
        site.write("n1", "n2")
        site.start("n3", options=options)
        site.assert_intact()
        return was_reached

    at_each_step(scenario)


@steps(DOWNLOAD)
def test_cut_on_both_machines_while_a_second_machine_joins(new_site, at_each_step):
    def scenario(step):
        site = new_site(2)
        site.nodes_setting["n1"] = {"n1": site.urls["n1"]}
        site.start("n1")
        site.await_level("n1")
        site.run("n1", "migrate", "--run-syncdb", "--skip-checks")
        site.write("n1")
        site.dismiss_workers()
        point = site.break_at("n2", *step)
        site.start("n2", options=["--join"])
        was_reached = site.run_to(point, site.is_ready)
        site.cut()
        site.start("n2", options=["--join"])
        site.start("n1")
        # As in the manual, application processes start after the machine has its data.
        site.assert_intact()
        site.write()
        return was_reached

    at_each_step(scenario)


@steps(INSTALLATION)
def test_cut_on_a_new_replica(new_site, at_each_step):
    site = new_site(1)
    site.start_and_migrate()
    site.write()
    site.add_replica("r1", "n1", start=False)

    def scenario(step):
        site.replace_machine("r1")
        point = site.break_at("r1", *step)
        site.start("r1")
        was_reached = site.run_to(point, site.is_ready)
        site.cut("r1")
        site.restart()
        site.assert_intact()
        return was_reached

    at_each_step(scenario)


@steps()
def test_cut_during_a_resync(site, at_each_step):
    def scenario(step):
        site.stop_writing()
        point = site.break_at("n3", *step)
        command = site.begin_raftctl("n3", "resync", "--yes")
        was_reached = site.run_to(point, lambda: command.poll() == 0)
        site.cut("n3")
        site.assert_recovers()
        return was_reached

    at_each_step(scenario)
