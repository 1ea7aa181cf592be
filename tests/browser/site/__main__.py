"""Remakes the README's picture: `python -m tests.browser.site` from the repository's folder."""

from __future__ import annotations

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import sync_playwright

from tests.browser.site.cluster import Sites
from tests.harness import ROOT

PICTURE = ROOT / "docs" / "images" / "admin.png"


def main() -> None:
    with TemporaryDirectory() as folder, Sites(Path(folder)) as sites, sync_playwright() as driver:
        sites.begin()
        if sites.leader() != "n1":
            sites.raftctl("n1", "transfer", "n1")
        sites.raftctl("n1", "verify")
        program = shutil.which("chromium")
        browser = driver.chromium.launch(executable_path=program, args=["--no-sandbox"])
        page = browser.new_page(viewport={"width": 1040, "height": 900}, device_scale_factor=1.5)
        page.add_init_script("localStorage['django.admin.navSidebarIsOpen'] = 'false'")
        sites.log_in(page)
        page.click("[data-key=backup]")
        with page.expect_download():
            page.click("[name=sure]")
        page.click("text=Back to the cluster")
        page.wait_for_selector(".raft-rows >> text=A backup")
        page.mouse.move(0, 0)
        members = page.locator(".raft-members").bounding_box()
        assert members
        clip = {"x": 0, "y": 0, "width": 1040, "height": members["y"] + members["height"] + 20}
        page.screenshot(path=PICTURE, clip=clip, full_page=True)


if __name__ == "__main__":
    main()
