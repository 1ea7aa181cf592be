"""What `undo` shows and asks, and its exit statuses. Some tests follow the guide."""

import json
import re
import shlex

import pytest

from tests.system.recipes.page import Page
from tests.system.undo.conftest import Site, await_base_backups, new_cluster

pytestmark = pytest.mark.cluster

GUIDE = Page("guides/undo.md")
CLOSE_ALL = """
for ticket in Ticket.objects.order_by("pk"):
    ticket.status = "closed"
    ticket.save()
    Comment.objects.create(pk=ticket.pk + 300, ticket=ticket, text="Fixed")
    ticket.save()
"""
CLOSE_AT_ONCE = "Ticket.objects.update(status='closed')"
REOPEN = "Ticket.objects.filter(pk=7).update(status='urgent')"


def open_tickets(site, count):
    site.request(
        "Ticket.objects.all().delete()\n"
        f"Ticket.objects.bulk_create(Ticket(pk, 'Help') for pk in range(1, {count + 1}))"
    )


def totals(site):
    """Return the number of tickets with each status, and the number of comments."""
    statuses = dict(site.read("SELECT status, count(*) FROM undo_ticket GROUP BY status"))
    return statuses, site.evaluate("Comment.objects.count()")


def normalized(text):
    """Return the lines of some output, without what depends on the site and on the time."""
    text = re.sub(r"(?i)(change|undo) \d+", r"\1 ID", text)
    text = re.sub(r"at 20\d\d-.*", "at TIME", text)
    text = text.replace("helpdesk.", "undo.").replace("manage.py raftctl", "raftdjango")
    return [" ".join(line.split()) for line in text.splitlines() if line.strip()]


def check_transcript(mark, output):
    """Check that the output has all lines of a transcript in the guide."""
    lines = normalized(output)
    for line in normalized(GUIDE.take(mark)):
        assert line.startswith(("$", "...")) or line.removesuffix(" y") in lines, output


def close_as_admin(site):
    open_tickets(site, 64)
    site.request("User.objects.get_or_create(username='admin')")
    site.request(CLOSE_ALL, site.evaluate("User.objects.get(username='admin').pk"))
    history = site.run(*shlex.split(GUIDE.command("raftdjango history --user"))[1:])
    pattern = r"^(\d+) .* admin +POST tickets/update/ +64 tickets updated, 64 comments added"
    return max(map(int, re.findall(pattern, history, re.MULTILINE)))


def test_the_guide_undoes_a_request_and_then_the_undo(site):
    change = close_as_admin(site)

    output = site.run("undo", change, "--keep-cache", answers=["y"])

    check_transcript("$ raftdjango undo 396\n", output)
    assert totals(site) == ({"open": 64}, 0)
    assert "nothing left to undo" in site.undo(change)
    site.follow(output)
    assert totals(site) == ({"closed": 64}, 64)


def test_the_guide_resolves_a_conflict_and_narrows_an_undo(site):
    change = close_as_admin(site)
    site.request(REOPEN)

    output = site.undo(change, status=1)
    check_transcript("These rows have conflicts", output)
    assert "Pass --skip-conflicts" in output
    assert totals(site) == ({"closed": 63, "urgent": 1}, 64)

    command = GUIDE.command("raftdjango undo 396 --model")
    narrow = command.replace("396", str(change)).replace("helpdesk.", "undo.")
    assert "other models were left" in site.undo(*narrow.split()[2:])
    assert totals(site) == ({"closed": 63, "urgent": 1}, 0)

    site.follow(output)
    site.undo(change)
    assert totals(site) == ({"open": 64}, 0)


def test_the_guide_undoes_some_commits_of_a_process(site):
    open_tickets(site, 3)
    last = site.request("for pk in (1, 2, 3): Ticket.objects.filter(pk=pk).update(status='closed')")
    commits = re.findall(r"^(\d+) ", site.run("history", "--change", last), re.MULTILINE)
    assert len(commits) == 3
    site.follow(site.undo(f"{commits[1]}-{commits[2]}", status=2))
    assert site.read("SELECT id FROM undo_ticket WHERE status = 'closed'") == [(1,)]


def test_one_setting_gives_a_single_machine_its_history(tmp_path):
    archive = tmp_path / "archive"
    with new_cluster(tmp_path / "c") as cluster:
        cluster.start_and_migrate()
        assert "set RAFTDJANGO['ARCHIVE']" in Site(cluster).undo(5, status=1)

        archive.mkdir()
        cluster.kill()
        cluster.dismiss_workers()
        cluster.own_settings["n1"] = {"ARCHIVE": str(archive)}
        cluster.start("n1")
        await_base_backups(archive)
        site = Site(cluster)
        open_tickets(site, 2)
        site.undo(site.request(CLOSE_AT_ONCE))
        assert totals(site) == ({"open": 2}, 0)


def test_only_a_dry_run_and_json_list_all_conflicts(site):
    open_tickets(site, 30)
    change = site.request(CLOSE_AT_ONCE)
    later = site.request("Ticket.objects.filter(pk__lte=25).update(status='urgent')")

    output = site.undo(change, status=1)
    assert output.count("has changed status") == 20
    assert "And 5 more" in output
    assert output.count(f"undo {later}") == 1
    assert site.undo(change, "--dry-run", status=1).count("has changed status") == 25
    site.undo(change, "--dry-run", "--skip-conflicts")
    report = site.undo_as_json(change, status=1)
    assert [conflict["later"] for conflict in report["conflicts"]] == [str(later)] * 25
    assert report["result"] is None
    assert totals(site) == ({"closed": 5, "urgent": 25}, 0)

    result = site.undo_as_json(change, "--skip-conflicts")["result"]
    assert (result["undone"], result["left"]) == (5, 25)
    assert "every remaining row has a conflict" in site.undo(change, "--skip-conflicts", status=1)
    site.follow(result["undo"])
    assert totals(site) == ({"closed": 5, "urgent": 25}, 0)


def test_a_person_gets_the_questions_that_stop_a_script(site):
    open_tickets(site, 8)
    change = site.request(CLOSE_AT_ONCE)
    site.request(f"{REOPEN}\ncache.set('page', 'closed')")
    options = []
    for option in ("--skip-conflicts", "--keep-cache", "--yes"):
        assert option in site.run("undo", change, *options, status=1).splitlines()[-1]
        options.append(option)
    for answers in (["n"], ["y", ""], ["y", "1", "n"]):
        site.run("undo", change, answers=answers, status=1)
    assert totals(site) == ({"closed": 7, "urgent": 1}, 0)
    assert site.evaluate("cache.get('page')") == "closed"

    output = site.run("undo", change, answers=["y", "1", "y"])

    assert "Rows undone: 7.\nLeft because of conflicts: 1 ticket.\n" in output
    assert totals(site) == ({"open": 7, "urgent": 1}, 0)
    assert site.evaluate("cache.get('page')") is None


def test_the_cache_can_be_kept(site):
    open_tickets(site, 1)
    site.request("cache.set('code', 1234)")
    assert "The cache was kept" in site.undo(site.request(CLOSE_AT_ONCE))
    assert site.evaluate("cache.get('code')") == 1234


@pytest.mark.parametrize("status", ["urgent", "closed"])
def test_a_write_during_the_preview_is_kept(site, status):
    open_tickets(site, 8)
    change = site.request(CLOSE_AT_ONCE)
    write = f"Ticket.objects.filter(pk=7).update(status={status!r})"
    output = site.run("undo", change, "--keep-cache", answers=["y"], meanwhile=write, status=1)
    assert "Run it again" in output
    site.undo(change, "--skip-conflicts")
    assert totals(site) == ({"open": 7, status: 1}, 0)


def test_no_output_has_a_password_hash_or_a_control_character(site):
    site.request("User.objects.create_user('eve\\x1b[2J', password='first')")
    user = site.evaluate("User.objects.latest('pk').pk")
    open_tickets(site, 1)
    change = site.request(
        "user = User.objects.latest('pk')\n"
        "Ticket.objects.update(title=f'Was {user.password}', status='\\x1b[2J\\nRows undone')\n"
        "user.set_password('second')\n"
        "user.save()",
        user,
    )
    previews = [site.undo(change, "--dry-run")]
    site.request("User.objects.update(password='md5$a$b')\nTicket.objects.update(title='')")
    previews += [site.undo(change, status=1), json.dumps(site.undo_as_json(change, status=1))]

    assert "password returns from (hidden) to (hidden)" in previews[0]
    assert r"by eve\x1b[2J," in previews[0]
    assert not re.search(r"md5|\x1b|\nRows undone", "".join(previews))


def test_a_change_that_leaves_nothing_to_undo_is_not_a_success(site):
    login = site.write("INSERT INTO django_session VALUES ('key', 'data', '2030-01-01')")
    assert "never undone: django_session" in site.undo(login, status=1)
    open_tickets(site, 1)
    change = site.request(CLOSE_AT_ONCE)
    assert "auth.User" in site.undo(change, "--model", "auth.User", status=1)
    site.undo(change, "--model", "undo.Tickets", status=2)
    site.undo(change + 1000, status=1)
    assert totals(site) == ({"closed": 1}, 0)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("undo", "raftctl history"),
        ("undo last", "not the id of a change"),
        ("undo ''", "not the id of a change"),
        ("undo 14:02", "raftctl history 14:02"),
        ("undo default:51 files:3", "'restore --undo'"),
        ("undo 5 --commits 5", "omit the id"),
        ("undo --commits=", "must not be empty"),
        ("undo --commits 9-5", "not a range"),
        ("undo --commits 5 --commits 6", "given twice"),
        ("undo 5 --model=", "must not be empty"),
        ("undo 5 --database files", "covers all databases"),
        ("undo 5 --empty-cache --keep-cache", "not allowed with"),
        ("restore --undo 5", "raftctl undo ID"),
    ],
)
def test_a_mistyped_command_says_what_to_type(site, line, message):
    assert message in site.run(*shlex.split(line), "--yes", status=2)
