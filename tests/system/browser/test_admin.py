"""Browser tests of monitoring and repairing a real cluster through the admin page.

All tests share one cluster, and leave it healthy. The site uses the settings that are most likely
to break the page.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.support.harness import free_ports
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.browser.conftest import note_errors
from tests.system.browser.site.cluster import Sites
from tests.system.browser.site.full_disk import MARKER

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium")]

HEALTHY = "Healthy: The cluster can survive the loss of 1 more machine."
PHONE = {"width": 390, "height": 844}
DESK = {"width": 1280, "height": 1000}
IMPATIENT = """
const later = setTimeout;
window.setTimeout = (call, ms, ...rest) => later(call, Math.min(ms, 400), ...rest);
"""
"""A script that makes the page poll more often, to shorten the tests."""
CLICK_TWICE = "button => { button.click(); setTimeout(() => button.click(), 20); }"
STILL_COMPARING = "The members are still comparing"
"""The page waits only ten seconds for a result, which may be too short on a busy computer."""
Open = Callable[..., Any]
Look = Callable[[Any, str], None]


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sites]:
    with Sites(tmp_path_factory.mktemp("sites"), TRANSACTION_BYTES_MAX=1 << 20) as sites:
        sites.begin()
        yield sites


@pytest.fixture
def sites(running: Sites) -> Sites:
    running.settle(*running.names)
    return running


@pytest.fixture(scope="module")
def tabs(running: Sites, chromium: Any) -> Iterator[tuple[list[Any], list[str]]]:
    """Two logged-in tabs and their errors. Tests share the tabs, which are slow to open."""
    with closing(chromium.new_context(viewport=DESK)) as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        context.add_init_script(IMPATIENT)
        pages = [context.new_page(), context.new_page()]
        errors = []
        for page in pages:
            note_errors(page, errors)
        running.log_in(pages[0])
        yield pages, errors


@pytest.fixture
def open_page(sites: Sites, tabs: tuple[list[Any], list[str]]) -> Iterator[Open]:
    """A function that opens the page of one machine in the next tab."""
    pages, errors = tabs
    unused = iter(pages)
    cookies = pages[0].context.cookies()
    errors.clear()

    def opened(name: str) -> Any:
        page = next(unused)
        assert page.goto(sites.page(name)).status == 200
        return page

    yield opened
    for page in pages:
        page.goto("about:blank")
    pages[0].context.add_cookies(cookies)
    assert errors == []


@pytest.fixture
def look(picture: Callable[..., None]) -> Look:
    """A function that asserts that a page fits on both a phone and a desktop screen.

    It also saves screenshots if they are enabled.
    """

    def looked(page: Any, name: str) -> None:
        page.bring_to_front()
        for size, scheme in ((PHONE, "dark"), (DESK, "light")):
            page.set_viewport_size(size)
            page.emulate_media(color_scheme=scheme)
            outside = page.evaluate(
                """[...document.querySelectorAll(".raft-cluster :not(svg *)")]
                .filter(each => each.checkVisibility() && !each.closest(".visually-hidden"))
                .filter(each => each.getBoundingClientRect().right > innerWidth)
                .map(each => each.outerHTML.slice(0, 80))"""
            )
            picture(page, f"admin-{name}-{size['width']}", full_page=name == "healthy")
            assert outside == []

    return looked


def member(page: Any, name: str, state: str = "") -> Any:
    """Wait, without a reload, until the page shows a member in this state. Return its card."""
    card = page.locator(f"[data-member={name}]{state and '.raft-'}{state}")
    card.wait_for()
    return card


def await_summary(page: Any, state: str, words: str) -> None:
    """Wait, without a reload, until the page shows this health state and alarm text."""
    sentence = page.locator(f".raft-health.raft-{state}")
    wait_until(lambda: words in sentence.text_content(), f"{words!r} in the summary")


def await_healthy(*pages: Any) -> None:
    for page in pages:
        page.wait_for_selector(f".raft-healthy >> text={HEALTHY}")


def actions(where: Any) -> set[str]:
    return {link.get_attribute("data-key") for link in where.locator(".raft-button").all()}


def confirm(page: Any) -> str:
    """Confirm an action, and return its result."""
    page.click("[name=sure]")
    return str(page.inner_text(".messagelist"))


def rows(sites: Sites, name: str, query: str) -> list[Any]:
    with closing(sqlite3.connect(f"file:{sites.database(name)}?mode=ro", uri=True)) as database:
        return database.execute(query).fetchall()


def await_logged(sites: Sites, name: str, line: str) -> None:
    query = "SELECT object_repr FROM django_admin_log"
    wait_until(lambda: (line,) in rows(sites, name, query), f"{line!r} in the admin's log")


def test_every_machine_shows_the_same_status_without_javascript(
    sites: Sites, open_page: Open, new_page: Open, look: Look
) -> None:
    page = open_page("n1")
    await_healthy(page)
    assert not page.is_visible("text=Reload")
    look(page, "healthy")
    plain = new_page(java_script_enabled=False, storage_state=page.context.storage_state())
    for name in sites.names:
        wait_until(
            lambda name=name: plain.goto(sites.page(name)) and HEALTHY in plain.content(), "health"
        )
        assert plain.locator(".raft-member.raft-up").count() == 3
        assert plain.locator(".raft-member .raft-leader >> text=leader").count() == 1
        assert "this machine" in member(plain, name).inner_text()
        assert plain.is_visible("text=Reload")


def test_live_updates_write_nothing_and_preserve_focus_and_selection(
    sites: Sites, open_page: Open
) -> None:
    query = "SELECT expire_date FROM django_session"
    sessions = rows(sites, "n1", query)
    page = open_page("n1")
    await_healthy(page)
    page.focus(".raft-indexes summary")
    page.keyboard.press("Enter")
    page.evaluate("getSelection().selectAllChildren(document.querySelector('.raft-headline'))")
    clock = page.text_content(".raft-clock")
    wait_until(lambda: page.text_content(".raft-clock") != clock, "the page to change")
    assert page.evaluate("document.activeElement.textContent") == "Terms and indexes"
    assert page.evaluate("getSelection().toString().trim()") == HEALTHY
    assert page.is_visible("text=Commit index")
    assert rows(sites, "n1", query) == sessions

    set_hidden = """hidden => {
        Object.defineProperty(document, "hidden", {value: hidden, configurable: true});
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    page.evaluate(set_hidden, True)
    page.wait_for_selector("[data-state=paused]")
    page.evaluate(set_hidden, False)
    page.wait_for_selector("[data-state=live]")


def test_the_page_says_when_it_is_out_of_date(open_page: Open, look: Look) -> None:
    page = open_page("n1")
    page.route("**/?live", lambda route: route.fulfill(body="A proxy's own page"))
    page.wait_for_selector("text=The web server is not responding")
    look(page, "stale")
    page.unroute("**/?live")
    page.wait_for_selector("text=The web server is not responding", state="hidden")
    page.context.clear_cookies()
    page.click("text=Log in again")
    page.wait_for_selector("[name=password]")


def test_operator_can_transfer_by_keyboard_and_add_and_remove_a_node(
    sites: Sites, open_page: Open, look: Look
) -> None:
    here, chosen = sites.followers()
    page = open_page(here)
    member(page, chosen).locator("[data-key=transfer]").press("Enter")
    page.press("[name=sure]", "Enter")
    assert f"{chosen} is now the leader" in page.inner_text(".messagelist .success")
    await_logged(sites, here, f"transfer {chosen} (default)")

    page.click("[data-key=add]")
    page.fill("[name=name]", "<b>n4</b>")
    page.fill("[name=url]", f"http://127.0.0.1:{free_ports(1)[0]}")
    assert "'<b>n4</b>' is not a valid node ID" in confirm(page)
    look(page, "add")
    page.fill("[name=name]", "n4")
    assert "n4 may now join" in confirm(page)
    page.wait_for_selector(".raft-history >> text=by olivia in the admin")
    page.click(".raft-expected [data-key=remove]")
    assert "n4 is no longer allowed to join" in confirm(page)


def test_double_click_runs_an_action_once(sites: Sites, open_page: Open) -> None:
    here, chosen = sites.followers()
    page = open_page(here)
    posts = []
    page.on("request", lambda request: request.method == "POST" and posts.append(request))
    member(page, chosen).locator("[data-key=transfer]").click()
    page.wait_for_url("**verb=transfer**")
    # A double click on the link would deliver its second click to this page.
    page.dispatch_event("[name=sure]", "click", {"detail": 2})
    assert page.is_hidden("text=Please wait")
    page.eval_on_selector("[name=sure]", CLICK_TWICE)
    assert f"Node {chosen} is now the leader." in page.inner_text(".messagelist")
    assert len(posts) == 1

    page.click("[data-key=backup]")
    page.wait_for_url("**verb=backup**")
    with page.expect_download():
        page.eval_on_selector("[name=sure]", CLICK_TWICE)
    page.wait_for_selector("text=Please wait", state="hidden")
    assert len(posts) == 2


def test_comparison_and_resync_of_a_healthy_cluster_report_success(
    sites: Sites, open_page: Open
) -> None:
    here, other = sites.followers()
    page = open_page(here)
    page.click("[data-key=verify]")
    assert re.match(f"All members have the same data|{STILL_COMPARING}", confirm(page))
    member(page, other).locator("[data-key=resync]").click()
    assert re.match(f"Node {other} (has been resynced|is still resyncing)", confirm(page))
    assert "diverged" not in page.inner_text(".raft-cluster")
    await_healthy(page)


def test_killed_leader_is_shown_as_down(sites: Sites, open_page: Open, look: Look) -> None:
    leader = sites.leader()
    other = next(name for name in sites.names if name != leader)
    page = open_page(other)
    sites.kill(leader)
    try:
        card = member(page, leader, "down")
        card.locator("[data-key=replace]").wait_for()
        assert "transfer" not in actions(card)
        assert "for " in card.locator("time").inner_text()
        page.wait_for_selector(f".raft-summary >> text=Degraded: {leader} is down.")
        assert not page.is_visible(".raft-health [data-key=replace]")
        look(page, "killed")

        own = open_page(other)
        own.click("text=Home")  # This saves the session, so the killed node misses a write.
        own.wait_for_selector("text=Site administration")
        assert own.goto(sites.page(leader)).status == 200
        member(own, leader, "down")
        await_summary(own, "degraded", f"Degraded: {leader} is down.")
        look(own, "killed-here")
    finally:
        sites.start(leader)
    await_healthy(page, own)


def test_partition_is_shown_on_both_sides(sites: Sites, open_page: Open, look: Look) -> None:
    leader = sites.leader()
    alone, other = (name for name in sites.names if name != leader)
    inside, outside = open_page(leader), open_page(alone)
    sites.links.cut([(alone, leader), (alone, other)])
    try:
        member(inside, alone, "down")
        await_summary(inside, "degraded", alone)
        await_summary(outside, "read-only", "down or unreachable")
        outside.wait_for_selector("text=This page shows only the status.")
        look(outside, "partition")
    finally:
        sites.links.heal()
    await_healthy(inside, outside)


def test_diverged_node_can_be_resynced_from_another_machine(
    sites: Sites, open_page: Open, look: Look
) -> None:
    wrong, here = sites.followers()
    with closing(sqlite3.connect(sites.database(wrong), timeout=TIMEOUT_S)) as database, database:
        database.execute("UPDATE auth_user SET email = 'only@here.example'")
    page = open_page(here)
    page.click("[data-key=verify]")
    assert re.search(f"The databases have diverged|{STILL_COMPARING}", confirm(page))
    assert "auth_user" in member(page, wrong, "differs").inner_text()
    look(page, "differs")
    page.click(".raft-health [data-key=resync]")
    page.wait_for_selector("text=This cannot be undone.")
    look(page, "resync")
    assert wrong in confirm(page)
    await_healthy(page)
    assert rows(sites, wrong, "SELECT email FROM auth_user") == [("",)]
    await_logged(sites, wrong, f"resync {wrong} (default)")


def test_node_with_full_disk_is_shown_as_not_ready(
    sites: Sites, open_page: Open, look: Look
) -> None:
    full, here = sites.followers()
    page = open_page(here)
    marker = sites.directory / full / MARKER
    marker.touch()
    try:
        sites.worker(here).call("create_item", "what does not fit")
        card = member(page, full, "not-ready")
        assert "The disk is full" in card.inner_text()
        card.get_by_text("0 bytes").wait_for()
        await_summary(page, "degraded", "disk")
        look(page, "full-disk")
    finally:
        marker.unlink()
    await_healthy(page)


def test_page_shows_only_the_status_without_a_majority(
    sites: Sites, open_page: Open, look: Look
) -> None:
    page, form = open_page("n1"), open_page("n1")
    form.click("[data-key=backup]")
    form.wait_for_selector("[name=sure]")
    sites.kill("n2", "n3")
    try:
        page.wait_for_selector(".raft-health >> text=n2 and n3 are down")
        assert page.reload().status == 200
        assert page.is_visible("text=This page shows only the status.")
        assert actions(page) == set()
        look(page, "no-majority")

        sites.kill("n1")
        await_summary(page, "down", "manage.py raftnode")
        assert page.locator(".raft-member").count() == 3
        look(page, "all-down")
        assert "Nothing was done" in confirm(form)
    finally:
        sites.start(*(name for name in sites.names if sites.nodes[name].poll() is not None))
    await_healthy(page)
    page.click("[data-key=backup]")
    with page.expect_download() as download:
        page.click("[name=sure]")
    assert download.value.path().read_bytes().startswith(b"SQLite format 3")
    await_logged(sites, "n1", "backup (default)")
