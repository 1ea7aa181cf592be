"""Browser tests of the demo: changes made on one node appear on the other nodes."""

from __future__ import annotations

import re
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import pytest

from demo_site.layout import BASE_DIR, kill_command, manage_command
from demo_site.supervisor import child_environment
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.browser.conftest import Demo

pytestmark = [pytest.mark.cluster, pytest.mark.needs("chromium")]

NODES = ("n1", "n2", "n3")
NewPage = Callable[..., Any]
Picture = Callable[[Any, str], None]


def log_in(page: Any, demo: Demo, node_id: str = "n1") -> None:
    page.goto(demo.url(node_id, "login/"))
    page.fill("[name=username]", "admin")
    page.fill("[name=password]", "admin")
    page.click("main button")
    page.wait_for_selector("text=Log out admin")


def sign_up(page: Any, url: str, name: str) -> None:
    page.goto(url)
    page.fill("[name=username]", name)
    for field in ("password1", "password2"):
        page.fill(f"[name={field}]", "correct horse battery")
    page.click("main button")
    page.wait_for_selector(f"text=Log out {name}")


def until_shown(page: Any, url: str, selector: str) -> None:
    """Reload a page until `selector` matches, because its node may be lagging."""
    wait_until(lambda: page.goto(url) and page.locator(selector).count(), f"{selector} at {url}")


def test_list_and_machines_on_every_node(demo: Demo, new_page: NewPage, picture: Picture) -> None:
    page = new_page()
    for node_id in NODES:
        response = page.goto(demo.url(node_id))
        assert response.headers["x-raft-node"] == node_id
        assert page.locator(".card").count() == 24
        assert page.inner_text(".machine[aria-current] strong") == node_id
        page.wait_for_selector("text=Every machine is up and has a copy of all 5 databases.")

    def leaders() -> set[str]:
        return {page.goto(demo.url(node)) and page.inner_text("[data-leader]") for node in NODES}

    wait_until(lambda: leaders() in [{node} for node in NODES], "one leader on all pages")
    picture(page, "events")


@pytest.mark.slow
def test_search_finds_events_and_cities(demo: Demo, new_page: NewPage, picture: Picture) -> None:
    page = new_page()
    page.goto(demo.url("n2"))
    page.fill("[name=q]", "cello")
    page.keyboard.press("Enter")
    page.wait_for_selector("text=for “cello”")
    assert set(page.locator(".card .title").all_inner_texts()) == {"One Room, One Cello"}
    page.click("nav >> text=Cities")
    page.fill("[name=q]", "sao pau")
    page.click("main button")
    page.click("text=São Paulo")
    page.wait_for_selector("h1:has-text('São Paulo')")
    picture(page, "city")


def test_book_on_one_node_and_see_it_on_the_others(
    demo: Demo, new_page: NewPage, picture: Picture
) -> None:
    page, visitor = new_page(), new_page()
    log_in(page, demo)
    picture(page, "signed-in")
    page.goto(demo.url("n1", "?q=owls"))
    page.click(".card >> nth=0")
    path = page.url.removeprefix(demo.url("n1"))
    free = page.locator(".plan input")
    numbers = [free.nth(i).get_attribute("value") for i in (0, 1)]
    for number in numbers:
        page.check(f".plan input[value='{number}']", force=True)
    picture(page, "seats")
    page.click("text=Book selected seats")
    page.wait_for_selector(f"text=You booked seats {numbers[0]}, {numbers[1]} for")
    picture(page, "bookings")
    for node_id in ("n2", "n3"):
        taken = f".plan .seat.taken:has-text('{numbers[1]}')"
        until_shown(visitor, demo.url(node_id, path), taken)
        until_shown(page, demo.url(node_id, path), f".plan .seat.mine:has-text('{numbers[1]}')")
    page.goto(demo.url("n3", "bookings/"))
    before = page.locator("tbody tr").count()
    page.click("tbody tr >> nth=0 >> text=Cancel")
    page.wait_for_selector("text=has been canceled")
    assert page.locator("tbody tr").count() == before - 1


@pytest.mark.slow
def test_the_seat_plan_follows_bookings_on_other_nodes(demo: Demo, new_page: NewPage) -> None:
    buyer = new_page()
    picker = new_page()
    visitor = new_page()
    log_in(buyer, demo)
    picker.context.add_cookies(buyer.context.cookies())
    buyer.goto(demo.url("n1", "?q=cello"))
    buyer.click(".card >> nth=0")
    path = buyer.url.removeprefix(demo.url("n1"))
    bought, picked = (buyer.locator(".plan input").nth(i).get_attribute("value") for i in (0, 1))
    until_shown(picker, demo.url("n2", path), ".plan input")
    picker.check(f".plan input[value='{picked}']", force=True)
    visitor.goto(demo.url("n3", path))
    left = visitor.inner_text("main .left")

    buyer.check(f".plan input[value='{bought}']", force=True)
    buyer.click("text=Book selected seats")
    visitor.wait_for_selector(f".plan .seat.taken > :text-is('{bought}')")
    picker.wait_for_selector(f".plan .seat.mine > :text-is('{bought}')")
    assert visitor.inner_text("main .left") != left
    assert picker.is_checked(f".plan input[value='{picked}']")

    buyer.click("tbody tr:has-text('Cello') >> text=Cancel")
    visitor.wait_for_selector(f".plan .seat.free > :text-is('{bought}')")
    assert visitor.inner_text("main .left") == left


@pytest.mark.slow
def test_account_created_on_one_node_works_on_another(
    demo: Demo, new_page: NewPage, picture: Picture
) -> None:
    page = new_page()
    sign_up(page, demo.url("n2", "sign-up/"), "visitor")
    picture(page, "signed-up")
    until_shown(page, demo.url("n3", "bookings/"), "text=You have no bookings yet.")


@pytest.mark.slow
def test_key_value_pair_written_on_one_node_is_readable_on_another(
    demo: Demo, new_page: NewPage, picture: Picture
) -> None:
    page = new_page()
    page.goto(demo.url("n1", "kv/"))
    page.fill("[name=key]", "greeting")
    page.fill("[name=value]", "hello from n1")
    page.click("button:has-text('Save')")
    page.wait_for_selector("text=greeting was saved.")
    picture(page, "key-value")
    until_shown(page, demo.url("n3", "kv/"), "td:has-text('hello from n1')")
    with urllib.request.urlopen(demo.url("n3", "kv/greeting"), timeout=TIMEOUT_S) as response:
        assert response.read() == b"hello from n1"
    write = urllib.request.Request(demo.url("n2", "kv/greeting"), b"hello from n2", method="POST")
    with urllib.request.urlopen(write, timeout=TIMEOUT_S) as response:
        assert response.status == 200
    until_shown(page, demo.url("n1", "kv/"), "td:has-text('hello from n2')")


@pytest.mark.slow
def test_cluster_page_shows_health_and_updates_live(demo: Demo, new_page: NewPage) -> None:
    page = new_page()
    log_in(page, demo)
    page.click("nav >> text=Admin")
    page.click("#content-main tbody a[href$='/raftdjango/cluster/']")
    page.wait_for_selector(
        "[data-state=live] >> text=Healthy: The cluster can survive the loss of 1 more"
    )
    assert (page.locator(".raft-health").count(), page.locator(".raft-member").count()) == (1, 3)
    page.click(".raft-databases >> text=files")
    page.wait_for_selector("h1 >> text=Database files")
    clock = page.text_content(".raft-clock")
    wait_until(lambda: page.text_content(".raft-clock") != clock, "the page to change")
    assert page.is_visible("text=Why is my write slow?")
    page.click("text=Cluster overview")
    page.click("[data-key=verify]")
    page.click("[name=sure]")
    assert "Similar problems" not in page.inner_text(".messagelist .success")


@pytest.mark.slow
def test_admin_edits_show_on_another_node(demo: Demo, new_page: NewPage) -> None:
    page = new_page()
    log_in(page, demo, node_id="n3")
    page.goto(demo.url("n3", "admin/booking/pair/add/"))
    page.fill("[name=key]", "from-admin")
    page.fill("[name=value]", "written in the admin")
    page.click("[name=_save]")
    page.wait_for_selector(".messagelist .success")
    until_shown(page, demo.url("n1", "kv/"), "td:has-text('written in the admin')")


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "cities/?q=san", "kv/", "login/", "bookings/"])
def test_pages_do_not_overflow_on_a_phone(
    demo: Demo, new_page: NewPage, picture: Picture, path: str
) -> None:
    page = new_page(viewport={"width": 360, "height": 740}, color_scheme="dark")
    if path == "bookings/":
        log_in(page, demo)
    page.goto(demo.url("n1", path))
    overflow = "document.documentElement.scrollWidth - window.innerWidth"
    assert page.evaluate(overflow) <= 0
    picture(page, f"phone-{re.sub('[^a-z]+', '-', path).strip('-') or 'events'}")


@pytest.mark.slow
def test_raftctl_status_lists_all_members_on_every_node(demo: Demo) -> None:
    for node_id in NODES:
        text = demo.command("raftctl", "status", "--database", "default", node_id=node_id)
        assert f"reported by {node_id}, " in text
        for other in NODES:
            assert re.search(rf"^\*?\s+{other}\s+http://127\.0\.0\.1:", text, re.MULTILINE)


@contextmanager
def killed(demo: Demo, *node_ids: str) -> Iterator[None]:
    """Kill raftnodes as the demo suggests, and start them again after the block."""
    for node_id in node_ids:
        subprocess.run(kill_command(demo.directory, node_id), shell=True, check=True)
    try:
        yield
    finally:
        for node_id in node_ids:
            # Stopping the demo also stops this raftnode.
            command = f"{manage_command('raftnode')} > /dev/null 2>&1 &"
            environment = child_environment(demo.directory, demo.layout, node_id)
            subprocess.run(command, shell=True, check=True, cwd=BASE_DIR, env=environment)


@pytest.fixture
def context(chromium: Any) -> Iterator[Any]:
    """A browser context for tests that expect a 503, which `new_page` would report as an error."""
    with chromium.new_context() as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        yield context


@pytest.mark.slow
def test_a_killed_machine_is_shown_as_down_and_points_to_the_others(
    demo: Demo, context: Any, picture: Picture
) -> None:
    survivor, victim = context.new_page(), context.new_page()
    survivor.goto(demo.url("n1"))
    victim.goto(demo.url("n3", "kv/"))
    with killed(demo, "n3"):
        for page in (survivor, victim):
            page.wait_for_selector("text=n3 is down. Bookings still work on n1 and n2.")
        victim.fill("[name=key]", "rejected")
        victim.click("button:has-text('Save')")
        victim.wait_for_selector("text=This machine is down")
        picture(victim, "machine-down")
        victim.click("text=Continue on n2")
        victim.wait_for_url(demo.url("n2", "kv/"))
    survivor.wait_for_selector("text=Every machine is up")


def test_a_visit_to_a_killed_machine_does_not_end_a_session_that_it_has_missed(
    demo: Demo, context: Any, picture: Picture
) -> None:
    page = context.new_page()
    with killed(demo, "n2"):
        sign_up(page, demo.url("n1", "sign-up/"), "latecomer")
        assert page.goto(demo.url("n2")).status == 503
        picture(page, "session-on-killed-machine")
        page.goto(demo.url("n2", "admin/raftdjango/cluster/"))  # This page reads the local data.
        page.goto(demo.url("n1"))
        assert page.is_visible("text=Log out latecomer")
    page.wait_for_selector("text=Every machine is up")


@pytest.mark.slow
def test_only_public_pages_and_the_cluster_page_load_without_a_majority(
    demo: Demo, context: Any, new_page: NewPage, picture: Picture
) -> None:
    operator, visitor = context.new_page(), new_page()
    log_in(operator, demo)
    with killed(demo, "n2", "n3"):
        for node_id in ("n1", "n2"):
            visitor.goto(demo.url(node_id))
            visitor.wait_for_selector("text=only anonymous visitors can browse")
            visitor.click(".card >> nth=0")
            visitor.wait_for_selector(".plan")
            picture(visitor, f"no-majority-visitor-{node_id}")
            for path in ("admin/", "admin/login/", "bookings/", ""):
                assert operator.goto(demo.url(node_id, path)).status == 503
            picture(operator, f"no-majority-member-{node_id}")
            operator.goto(demo.url(node_id, "admin/raftdjango/cluster/"))
            assert operator.is_visible("text=This page shows only the status.")
            picture(operator, f"no-majority-cluster-{node_id}")
    visitor.wait_for_selector("text=Every machine is up")
    until_shown(operator, demo.url("n1"), "text=Log out admin")


@pytest.mark.slow
def test_demo_keeps_its_data_across_a_restart(demo: Demo, new_page: NewPage) -> None:
    write = urllib.request.Request(demo.url("n1", "kv/kept"), b"still here", method="PUT")
    urllib.request.urlopen(write, timeout=TIMEOUT_S).close()
    assert "Stopped." in demo.stop()
    assert "Started 3 nodes" in demo.start()
    page = new_page()
    until_shown(page, demo.url("n2", "kv/"), "td:has-text('still here')")
    assert page.inner_text(".machine[aria-current] strong") == "n2"


def open_event(page: Any, demo: Demo, query: str) -> str:
    """Open the first event that a search finds, and return its path."""
    page.goto(demo.url("n1", f"?q={query}"))
    page.click(".card >> nth=0")
    page.wait_for_selector(".plan")
    return str(page.url).removeprefix(demo.url("n1"))


def select_seat(page: Any, number: int) -> None:
    page.check(f".plan input[value='{number}']", force=True)


def book_seat(page: Any, url: str, number: int) -> None:
    page.goto(url)
    select_seat(page, number)
    page.click("text=Book selected seats")
    page.wait_for_selector(f"text=You booked seat {number} for")


def wait_for_seat(page: Any, number: int, state: str) -> None:
    page.wait_for_selector(f".plan .seat.{state} > :text-is('{number}')")


@pytest.mark.slow
def test_a_selected_seat_that_another_visitor_books_fails_the_whole_booking(
    demo: Demo, new_page: NewPage, picture: Picture
) -> None:
    winner, loser = new_page(), new_page()
    log_in(winner, demo)
    sign_up(loser, demo.url("n1", "sign-up/"), "runner-up")
    path = open_event(loser, demo, "maps")
    for number in (6, 7, 8):
        select_seat(loser, number)
    for number in (6, 7):
        book_seat(winner, demo.url("n2", path), number)
        wait_for_seat(loser, number, "taken")
    picture(loser, "seat-lost")
    loser.click(".plan .seat:has(> :text-is('6'))", force=True)
    loser.wait_for_selector(".plan input[value='6']", state="detached")
    loser.click("text=Book selected seats")
    assert "seat 7 is taken" in loser.inner_text(".messages")
    assert not loser.locator(".plan .mine").count()


@pytest.mark.slow
def test_a_live_update_keeps_the_number_of_seats_that_the_visitor_chose(
    demo: Demo, new_page: NewPage
) -> None:
    winner, loser = new_page(), new_page()
    log_in(winner, demo)
    loser.context.add_cookies(winner.context.cookies())
    # This event has eight seats. Another test books the first event of that name.
    loser.goto(demo.url("n1", "?q=cello"))
    loser.click(".card >> nth=1")
    loser.select_option("[name=count]", "6")
    for number in (1, 2, 3):
        book_seat(winner, loser.url, number)
    loser.wait_for_selector("text=only 5 left")
    loser.click("text=Book any")
    assert loser.inner_text(".messages") == "Only 5 seats are left."


@pytest.mark.slow
def test_a_live_update_leaves_a_message_for_the_next_page(demo: Demo, new_page: NewPage) -> None:
    page, other = new_page(), new_page()
    log_in(page, demo)
    other.context.add_cookies(page.context.cookies())
    path = open_event(page, demo, "brass")
    # The response to the form has arrived, but the browser has yet to follow the redirect.
    form = {"how": "picked", "csrfmiddlewaretoken": page.input_value("main [name^=csrf]")}
    page.request.post(demo.url("n1", f"{path}book/"), form=form, max_redirects=0)
    book_seat(other, demo.url("n2", path), 1)
    wait_for_seat(page, 1, "mine")
    page.reload()
    assert page.is_visible("text=Select at least one seat")


def double_click(page: Any, demo: Demo, selector: str) -> None:
    """Submit a form on n1 and n2 at once, as a double click does behind a load balancer."""
    cookies = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in page.context.cookies())

    def post_to_n2(path: str, body: bytes) -> int:
        with closing(HTTPConnection(urlsplit(demo.url("n2")).netloc, timeout=TIMEOUT_S)) as n2:
            headers = {"Cookie": cookies, "Content-Type": "application/x-www-form-urlencoded"}
            n2.request("POST", path, body, headers)
            return n2.getresponse().status

    def duplicate(route: Any) -> None:
        path = urlsplit(route.request.url).path
        duplicates.append(threads.submit(post_to_n2, path, route.request.post_data_buffer))
        route.continue_()

    duplicates: list[Future[int]] = []
    action = page.locator(selector).evaluate("button => button.form.action")
    with ThreadPoolExecutor() as threads, page.expect_navigation() as navigation:
        page.route(action, duplicate, times=1)
        page.click(selector)
    assert [navigation.value.status, *(status.result() for status in duplicates)] == [200, 302]


@pytest.mark.slow
def test_a_double_click_creates_one_account(demo: Demo, new_page: NewPage) -> None:
    page = new_page()
    page.goto(demo.url("n1", "sign-up/"))
    page.fill("[name=username]", "impatient")
    for field in ("password1", "password2"):
        page.fill(f"[name={field}]", "correct horse battery")
    double_click(page, demo, "main button")
    assert page.is_visible("text=Log out impatient")


@pytest.mark.slow
def test_a_double_click_books_once(demo: Demo, new_page: NewPage) -> None:
    page = new_page()
    log_in(page, demo)
    open_event(page, demo, "silent")
    page.select_option("[name=count]", "2")
    double_click(page, demo, "text=Book any")
    assert "You booked seats 1, 2 for" in page.inner_text(".messages")
    page.reload()
    assert page.locator("tbody tr:has-text('Silent')").count() == 2

    # Going back to make the same choice again is a new order.
    page.go_back()
    page.select_option("[name=count]", "2")
    page.click("text=Book any")
    assert "You booked seats 3, 4 for" in page.inner_text(".messages")


@pytest.mark.slow
def test_a_double_click_cancels_once(demo: Demo, new_page: NewPage) -> None:
    page = new_page()
    log_in(page, demo)
    book_seat(page, demo.url("n1", open_event(page, demo, "messenger")), 1)
    double_click(page, demo, "tbody tr:has-text('Messenger') >> text=Cancel")
    assert "has been canceled" in page.inner_text(".messages")


@pytest.mark.slow
def test_event_pages_follow_bookings_again_when_their_killed_machine_returns(
    demo: Demo, context: Any, chromium: Any
) -> None:
    buyer, returning, rejected = (context.new_page() for _ in range(3))
    log_in(buyer, demo)
    path = open_event(buyer, demo, "rooftop")
    returning.goto(demo.url("n3", path))
    with chromium.new_page() as anonymous:
        anonymous.set_default_timeout(TIMEOUT_S * 1000)
        with killed(demo, "n3"):
            returning.wait_for_selector("text=n3 is down.")
            anonymous.goto(demo.url("n3", path))
            assert rejected.goto(demo.url("n3", path)).status == 503
            # Returning to a tab reopens its stream. A browser never retries after an error status.
            with returning.expect_response(lambda response: response.status == 503):
                returning.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
            book_seat(buyer, demo.url("n1", path), 1)
        pages = {anonymous: "taken", returning: "mine", rejected: "mine"}
        for page, state in pages.items():
            wait_for_seat(page, 1, state)
        book_seat(buyer, demo.url("n1", path), 2)
        for page, state in pages.items():
            wait_for_seat(page, 2, state)
    buyer.wait_for_selector("text=Every machine is up")


@pytest.mark.slow
def test_an_event_whose_deletion_is_undone_returns_to_its_open_page(
    demo: Demo, new_page: NewPage
) -> None:
    admin, visitor = new_page(), new_page()
    log_in(admin, demo)
    path = open_event(admin, demo, "strings")
    book_seat(admin, demo.url("n1", path), 7)
    visitor.goto(demo.url("n3", path))
    wait_for_seat(visitor, 7, "taken")
    admin.goto(demo.url("n1", f"admin/booking/event/{path.split('/')[1]}/delete/"))
    admin.click("#content [type=submit]")
    visitor.wait_for_selector("text=This event has been removed.")

    link = admin.get_by_text("1 event deleted")
    history = demo.url("n1", "admin/raftdjango/history/")
    wait_until(lambda: admin.goto(history) and link.count(), "the deletion in the history")
    link.click()
    admin.click(".raft-undo [type=submit]")
    admin.wait_for_selector(".raft-success")
    wait_for_seat(visitor, 7, "taken")
    assert visitor.inner_text("main .left") == "59 seats left"
    book_seat(admin, demo.url("n2", path), 8)
    visitor.wait_for_selector("text=58 seats left")
