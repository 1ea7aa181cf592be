"""Fixtures that start the demo with three nodes, and a real Chromium to visit it."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from demo_site.layout import Layout
from tests.support.harness import ROOT
from tests.support.needs import find
from tests.support.waiting import TIMEOUT_S
from tests.system.demo.ports import free_layout

ARTIFACTS = ROOT / "artifacts"
START_TIMEOUT_S = 400


@dataclass(frozen=True)
class Demo:
    """The directory and ports of a demo, which may be running or stopped."""

    directory: Path
    layout: Layout

    def command(self, *arguments: str, node_id: str = "n1") -> str:
        """Run a `manage.py` command as a node's operator would, and return what it printed."""
        environment = {
            **os.environ,
            "DEMO_FOLDER": str(self.directory),
            "RAFTDJANGO_NODE_ID": node_id,
            "DJANGO_SETTINGS_MODULE": "demo_site.settings",
        }
        done = subprocess.run(
            [sys.executable, "manage.py", *arguments],
            cwd=ROOT,
            env=environment,
            capture_output=True,
            text=True,
            timeout=START_TIMEOUT_S,
            check=False,
        )
        assert done.returncode == 0, f"{arguments}: {done.stdout}\n{done.stderr}"
        return done.stdout

    def start(self) -> str:
        return self.command(
            "demo", "--detach", "--nodes", "3", "--base-port", str(self.layout.base_port)
        )

    def stop(self) -> str:
        return self.command("demo", "--stop")

    def url(self, node_id: str, path: str = "") -> str:
        return self.layout.site_url(node_id) + path


@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    running = Demo(tmp_path_factory.mktemp("demo"), free_layout())
    try:
        running.start()
        yield running
    finally:
        running.stop()


def launch(playwright: Any) -> Any:
    """Start the installed Chromium."""
    options = ["--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--disable-quic"]
    return playwright.chromium.launch(executable_path=find("chromium"), args=options)


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        browser = launch(playwright)
        yield browser
        browser.close()


def note_errors(page: Any, errors: list[str]) -> None:
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda m: m.type == "error" and errors.append(m.text))


@pytest.fixture
def new_page(chromium: Any) -> Iterator[Callable[..., Any]]:
    """A function that opens a page for a new visitor. Script or console errors fail the test."""
    with ExitStack() as stack:
        errors: list[str] = []

        def make(**options: Any) -> Any:
            context = chromium.new_context(
                **{"viewport": {"width": 1200, "height": 850}, **options}
            )
            stack.callback(context.close)
            page = context.new_page()
            page.set_default_timeout(TIMEOUT_S * 1000)
            note_errors(page, errors)
            return page

        yield make
        assert errors == []


@pytest.fixture(scope="session")
def picture() -> Callable[..., None]:
    """A function that saves a screenshot of a page in `artifacts`, if `SCREENSHOTS` is set."""

    def save(page: Any, name: str, *, full_page: bool = True) -> None:
        if os.environ.get("SCREENSHOTS"):
            path = ARTIFACTS / f"{name}.png"
            page.screenshot(path=path, full_page=full_page, animations="disabled")

    return save
