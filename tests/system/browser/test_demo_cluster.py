"""A browser test that changes the demo's members, and therefore needs a demo of its own."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import Any

import pytest

from demo_site.layout import BASE_DIR, kill_command
from tests.support.waiting import TIMEOUT_S
from tests.system.browser.conftest import START_TIMEOUT_S, Demo
from tests.system.browser.site.cluster import PAGE

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium"), pytest.mark.slow]

HEALTHY = ".raft-healthy >> text=can survive the loss of 1 more machine"


def paste(command: str, directory: Path) -> None:
    """Run a command in a new terminal, which has neither the demo's variables nor its `PATH`."""
    environment = {"PATH": "/usr/bin:/bin"}
    subprocess.run(
        command, shell=True, check=True, cwd=directory, env=environment, timeout=START_TIMEOUT_S
    )


def confirm(page: Any) -> str:
    page.click("[name=sure]")
    return str(page.inner_text(".messagelist"))


def test_operator_can_restart_remove_and_add_a_machine(
    demo: Demo, chromium: Any, tmp_path: Path
) -> None:
    with chromium.new_context() as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        page = context.new_page()
        page.goto(demo.url("n2", PAGE.removeprefix("/")))
        page.fill("[name=username]", "admin")
        page.fill("[name=password]", "admin")
        page.keyboard.press("Enter")
        page.wait_for_selector(HEALTHY)

        paste(kill_command(demo.directory, "n3"), tmp_path)
        step = page.inner_text(".raft-steps li:has-text('To start the raftnode')")
        paste(page.inner_text(".raft-manual code"), tmp_path)
        # Stopping the demo also stops this raftnode.
        paste(step.split("'")[1] + " > /dev/null 2>&1 &", tmp_path)
        page.wait_for_selector(HEALTHY)

        # The demo prefers n1 for its own work, so this is the hardest machine to do without.
        page.click("[data-member=n1] [data-key=remove]")
        assert "n1 is no longer a member" in confirm(page)
        visitor = context.new_page()
        visitor.goto(demo.url("n1"))
        visitor.wait_for_selector("text=n1 was removed from the cluster")
        visitor.goto(demo.url("n1", PAGE.removeprefix("/")))
        assert "Node 'n1' was removed" in visitor.inner_text(".raft-health")
        assert visitor.locator(".raft-member.raft-down").count() == 0

        demo.stop()
        output = demo.start()
        assert "Started 2 nodes" in output
        visitor.goto(demo.url("n1"))
        visitor.click("text=Continue on n2")
        visitor.wait_for_selector("text=Log out admin")

        demo.stop()
        paste(re.findall(r".*set-aside.*", output)[0], BASE_DIR)
        assert "Started 3 nodes" in demo.start()
        page.wait_for_selector(HEALTHY)
