"""Remakes the README's picture from the demo: `python -m tests.system.browser.site`."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import sync_playwright

from tests.support.harness import ROOT
from tests.support.waiting import TIMEOUT_S
from tests.system.browser.conftest import Demo, launch
from tests.system.demo.ports import free_layout

PICTURE = ROOT / "docs" / "images" / "admin.png"
WIDTH = 1040


def take(demo: Demo) -> None:
    demo.command("raftctl", "backup", str(demo.directory / "backup"), "--all", "--timeout=60")
    with sync_playwright() as driver:
        size = {"width": WIDTH, "height": 900}
        page = launch(driver).new_page(viewport=size, device_scale_factor=1.5)
        page.set_default_timeout(TIMEOUT_S * 1000)
        page.add_init_script("localStorage['django.admin.navSidebarIsOpen'] = 'false'")
        page.goto(demo.url("n1", "admin/raftdjango/cluster/"))
        page.fill("[name=username]", "admin")
        page.fill("[name=password]", "admin")
        page.keyboard.press("Enter")
        page.wait_for_selector("[data-state=live] .raft-health.raft-healthy")
        table = page.locator(".raft-databases").bounding_box()
        clip = {"x": 0, "y": 0, "width": WIDTH, "height": table["y"] + table["height"] + 24}
        page.screenshot(path=PICTURE, clip=clip, full_page=True)


def main() -> None:
    with TemporaryDirectory() as directory:
        demo = Demo(Path(directory), free_layout())
        try:
            demo.start()
            take(demo)
        finally:
            demo.stop()


if __name__ == "__main__":
    main()
