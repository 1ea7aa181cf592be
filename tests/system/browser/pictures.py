"""Records the README's animation and screenshots from the real demo. Run it with `make pictures`.

The animation plays in real time. Only the caption below the page is added by this script. Use an
idle machine, because the screenshot shows measured round-trip times.
"""

from __future__ import annotations

import argparse
import io
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

import requests
from PIL import Image
from playwright.sync_api import sync_playwright

from demo_site.layout import Layout, kill_command
from demo_site.supervisor import child_environment
from tests.support.harness import ROOT
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.browser.conftest import Demo, launch

ANIMATION = ROOT / "docs" / "images" / "demo.gif"
SCREENSHOT = ROOT / "docs" / "images" / "admin.png"
UNDO_SCREENSHOT = ROOT / "docs" / "images" / "undo.png"
SCREENSHOT_WIDTH = 1120
ANIMATION_SIZE = {"width": 830, "height": 740}
ANIMATION_BYTES_MAX = 1_500_000
FRAME_INTERVAL_S = 0.2
LAST_FRAME_S = 1.5
BOOKING_INTERVAL_S = 0.6
SCENE_S = 3.0
EVENT_QUERY = "?q=Open-air+cinema"

# The decorative banner is hidden so that the whole seating plan fits into the picture.
CAPTION_STYLE = """
.banner.large { display: none; }
main { padding-top: 1rem; }
#caption {
  position: fixed; inset: auto 0 0; display: flex; justify-content: space-between;
  padding: 16px; background: #1b2033; color: #fff; font: 15px/1.4 monospace;
}
"""
SHOW_CAPTION = """texts => {
  const caption = document.querySelector("#caption") ?? document.createElement("div");
  caption.id = "caption";
  caption.replaceChildren(...texts.map(
    (textContent) => Object.assign(document.createElement("span"), { textContent })
  ));
  document.body.append(caption);
}"""


class Customers:
    """Customers who keep booking seats through the websites of the given machines."""

    def __init__(self, demo: Demo, node_ids: list[str], event_path: str) -> None:
        self.confirmed: list[str] = []
        self.failed: list[str] = []
        self._stopping = threading.Event()
        self._urls = [demo.url(node_id, f"{event_path}book/") for node_id in node_ids]
        self._sessions = [sign_up(demo, node_id) for node_id in node_ids]
        self._threads = ThreadPoolExecutor()

    def __enter__(self) -> Self:
        self._results = self._threads.map(self._book, self._sessions, self._urls)
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopping.set()
        self._threads.shutdown()
        list(self._results)  # Raise any exception from the threads.

    def _book(self, session: requests.Session, url: str) -> None:
        while not self._stopping.wait(BOOKING_INTERVAL_S):
            response = submit(session, url, how="any", count="1")
            if response.headers.get("Location") == "/bookings/":
                self.confirmed.append(url)
            else:
                self.failed.append(f"{url} returned status {response.status_code}")


def submit(session: requests.Session, url: str, **fields: str) -> requests.Response:
    fields["csrfmiddlewaretoken"] = session.cookies["csrftoken"]
    return session.post(url, fields, allow_redirects=False, timeout=TIMEOUT_S)


def sign_up(demo: Demo, node_id: str) -> requests.Session:
    """Create an account on a machine, and return a session that is logged in to that account."""
    session = requests.Session()
    session.trust_env = False
    url = demo.url(node_id, "sign-up/")
    session.get(url, timeout=TIMEOUT_S)
    password = "correct horse battery"
    response = submit(
        session, url, username=f"customer-{node_id}", password1=password, password2=password
    )
    assert response.status_code == 302, response.text
    return session


class Recorder:
    """Takes screenshots of a page at regular intervals, and saves them as an animated GIF."""

    def __init__(self, page: Any, customers: Customers) -> None:
        self._page = page
        self._customers = customers
        self._frames: list[bytes] = []
        self._times: list[float] = []

    def record_scene(self, caption: str, *, until: str, then_s: float) -> None:
        """Record until the page contains the text `until`, and then for `then_s` more seconds."""
        deadline = time.monotonic() + TIMEOUT_S
        while not self._page.get_by_text(until).count():
            if time.monotonic() > deadline:
                raise TimeoutError(f"The page never showed {until!r}.")
            self._record_frame(caption)
        deadline = time.monotonic() + then_s
        while time.monotonic() < deadline:
            self._record_frame(caption)

    def _record_frame(self, caption: str) -> None:
        started_at = time.monotonic()
        counts = f"{len(self._customers.confirmed)} booked, {len(self._customers.failed)} failed"
        self._page.evaluate(SHOW_CAPTION, [caption, counts])
        self._frames.append(self._page.screenshot())
        self._times.append(started_at)
        time.sleep(max(0, started_at + FRAME_INTERVAL_S - time.monotonic()))

    def save(self, path: Path) -> None:
        images = [Image.open(io.BytesIO(frame)).convert("RGB") for frame in self._frames]
        first, *rest = with_shared_palette(images)
        ends = [*self._times[1:], self._times[-1] + LAST_FRAME_S]
        durations = [1000 * (end - start) for start, end in zip(self._times, ends, strict=True)]
        first.save(path, save_all=True, append_images=rest, duration=durations, loop=0)


def with_shared_palette(images: list[Image.Image]) -> list[Image.Image]:
    """Convert images to one palette, so that a GIF needs to store only the pixels that change."""
    width, height = images[0].size
    boxes = [(0, row * height, width, (row + 1) * height) for row in range(len(images))]
    sheet = Image.new("RGB", (width, height * len(images)))
    for image, box in zip(images, boxes, strict=True):
        sheet.paste(image, box)
    sheet = sheet.quantize(255)
    return [sheet.crop(box) for box in boxes]


def record_animation(demo: Demo, browser: Any) -> None:
    """Record the seating plan filling up while the leader is killed and restarted."""
    page = browser.new_page(viewport=ANIMATION_SIZE)
    page.set_default_timeout(TIMEOUT_S * 1000)
    page.goto(demo.url("n1", EVENT_QUERY))
    leader = page.inner_text("[data-leader]")
    event_path = page.locator(".card").first.get_attribute("href").removeprefix("/")
    survivors = [node_id for node_id in demo.layout.node_ids if node_id != leader]
    page.goto(demo.url(survivors[0], event_path))
    page.add_style_tag(content=CAPTION_STYLE)

    with Customers(demo, survivors, event_path) as customers:
        recorder = Recorder(page, customers)
        caption = f"Customers are booking on {' and '.join(survivors)}."
        recorder.record_scene(caption, until="Every machine is up", then_s=SCENE_S)

        assert page.inner_text("[data-leader]") == leader, "The leader changed. Record again."
        os.kill(int((demo.directory / leader / "raft" / "lock").read_text()), signal.SIGKILL)
        caption = f"$ {kill_command(Path('.demo'), leader)} # kill the leader"
        recorder.record_scene(caption, until="Bookings still work", then_s=SCENE_S)

        # Stopping the demo also stops this raftnode.
        subprocess.Popen(
            [sys.executable, "manage.py", "raftnode"],
            cwd=ROOT,
            env=child_environment(demo.directory, demo.layout, leader),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        caption = f"$ RAFTDJANGO_NODE_ID={leader} python manage.py raftnode # restart it"
        recorder.record_scene(caption, until="Every machine is up", then_s=SCENE_S)
    assert not customers.failed, f"The event sold out, or bookings failed: {customers.failed}"

    # The restarted machine must have every booking, including those that it missed.
    page.goto(demo.url(leader, event_path))
    taken = page.locator(".plan .seat.taken")
    wait_until(lambda: taken.count() == len(customers.confirmed), f"all bookings on {leader}")
    page.close()
    recorder.save(ANIMATION)
    assert ANIMATION.stat().st_size < ANIMATION_BYTES_MAX, f"{ANIMATION} is too large."


def open_admin(demo: Demo, browser: Any, path: str) -> Any:
    """Log in, and return a page of the admin without its sidebar."""
    size = {"width": SCREENSHOT_WIDTH, "height": 900}
    page = browser.new_page(viewport=size, device_scale_factor=1.5)
    page.set_default_timeout(TIMEOUT_S * 1000)
    page.add_init_script("localStorage['django.admin.navSidebarIsOpen'] = 'false'")
    page.goto(demo.url("n1", f"admin/{path}"))
    page.fill("[name=username]", "admin")
    page.fill("[name=password]", "admin")
    page.keyboard.press("Enter")
    page.wait_for_selector("#user-tools")
    return page


def take_screenshot(demo: Demo, browser: Any) -> None:
    """Take the screenshot of the admin's cluster page."""
    page = open_admin(demo, browser, "raftdjango/cluster/")
    page.wait_for_selector("[data-state=live] .raft-health.raft-healthy")
    # Wait until the browser's startup and the login no longer affect the round-trip times.
    page.wait_for_timeout(5000)
    table = page.locator(".raft-databases").bounding_box()
    clip = {"x": 0, "y": 0, "width": SCREENSHOT_WIDTH, "height": table["y"] + table["height"] + 24}
    page.screenshot(path=SCREENSHOT, clip=clip, full_page=True)
    page.close()


def take_undo_screenshot(demo: Demo, browser: Any) -> None:
    """Edit a country by mistake, take the screenshot of that change's preview, and undo it."""
    page = open_admin(demo, browser, "booking/country/?q=Portugal")
    page.click("#result_list tbody a")
    page.fill("[name=capital]", "Porto")
    page.fill("[name=population]", "1028")
    page.click("[name=_save]")
    page.wait_for_selector(".messagelist")
    link = page.get_by_text("1 country updated")
    history = demo.url("n1", "admin/raftdjango/history/")
    wait_until(lambda: page.goto(history) and link.count(), "the change in the history")
    link.click()
    page.wait_for_selector(".raft-undo")
    table = page.locator(".raft-table").bounding_box()
    clip = {"x": 0, "y": 0, "width": SCREENSHOT_WIDTH, "height": table["y"] + table["height"] + 8}
    page.screenshot(path=UNDO_SCREENSHOT, clip=clip, full_page=True)
    for choice in page.locator("[name=cache][value=keep]").all():
        choice.check()
    page.click(".raft-undo [type=submit]")
    page.wait_for_selector(".raft-success")
    page.close()


def wait_for_city_import(demo: Demo) -> None:
    log = demo.directory / "n1" / "import.log"
    wait_until(lambda: log.exists() and "in total" in log.read_text(), "the import of the cities")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--base-port", type=int, default=17000)
    layout = Layout(base_port=parser.parse_args().base_port)
    with TemporaryDirectory() as directory:
        demo = Demo(Path(directory), layout)
        try:
            demo.start()
            wait_for_city_import(demo)
            backup = str(demo.directory / "backup")
            demo.command("raftctl", "backup", backup, "--all", "--timeout=60")
            with sync_playwright() as playwright:
                browser = launch(playwright)
                take_screenshot(demo, browser)
                take_undo_screenshot(demo, browser)
                record_animation(demo, browser)
        finally:
            demo.stop()
    sys.stdout.write(f"Wrote {SCREENSHOT}, {UNDO_SCREENSHOT} and {ANIMATION}.\n")


if __name__ == "__main__":
    main()
