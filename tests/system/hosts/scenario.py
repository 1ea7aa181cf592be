"""The life of one site, from three empty machines to four, while clients read and write.

The tests run in this order on the same hosts. Each test leaves the site healthy, so you can select
any subset; the site is installed when a test first needs it. After each test, the `site` fixture
checks that no request has failed and that no acknowledged write is lost.
"""

from __future__ import annotations

import re
import shlex
import signal
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from email.message import EmailMessage

import pytest

from tests import ROOT
from tests.system.hosts.clients import URL, new_session
from tests.system.hosts.deployment import (
    API_KEY,
    BACKUP_TIMER,
    SERVICES,
    Checkout,
    Site,
    current_release,
    environment,
    get,
    invocations,
    is_drained_by_deploy,
)
from tests.system.hosts.host import NAS, Host
from tests.system.hosts.lab import LAB_KEY, Lab
from tests.system.hosts.waiting import wait_until

SECRET_NAMES = ["API_KEY", "MONITORING_TOKEN", "RAFTDJANGO_SECRET", "SECRET_KEY"]
AUDIT_DATABASE = """
DATABASES["audit"] = DATABASES["default"] | {"NAME": "/srv/mysite/data/audit.sqlite3"}
RAFTDJANGO["DEPLOY"]["MIGRATE"] = ["default", "audit"]
"""
AUDIT_QUERY = 'Note.objects.using("audit").create(key=key)\n        '


@pytest.fixture(scope="session")
def project(pytestconfig: pytest.Config) -> Iterator[Site]:
    """Return the site, which may not be installed yet."""
    assert LAB_KEY in pytestconfig.stash, "Run these tests with `make test-hosts`."
    with closing(Site(pytestconfig.stash[LAB_KEY])) as site:
        if release := pytestconfig.getoption("installed_release"):
            site.install_with_release(release)
        yield site


@pytest.fixture
def site(project: Site) -> Iterator[Site]:
    project.install()
    yield project
    project.clients.assert_no_failures()
    project.assert_no_write_is_lost()


def installed_files(host: Host) -> list[str]:
    """List the files that a deploy could change, apart from the data of a running site."""
    directories = "/etc /opt /srv /usr/local /var/lib/dpkg"
    skipped = "-path /srv/mysite/data -prune -o -name __pycache__ -prune"
    return sorted(host.run(f"find {directories} {skipped} -o -printf '%p %s %C@\\n'").splitlines())


def files_containing(host: Host, text: str) -> list[str]:
    directories = "/etc /home /mnt/nas /root /srv /tmp /usr/local /var/tmp"
    command = f"grep -rlF --devices=skip --exclude-dir=.venv -e {shlex.quote(text)} {directories}"
    return host.run(command, check=False).splitlines()


def secrets(host: Host) -> dict[str, str]:
    variables = environment(host)
    return {name: variables[name] for name in SECRET_NAMES}


def private_key_line(host: Host) -> str:
    """Return a line of the machine's TLS key that no other key contains."""
    return host.run("cat /etc/mysite/tls/node.key").splitlines()[2]


def alert_emails(lab: Lab) -> list[EmailMessage]:
    """Return the emails to ADMINS, apart from Django's reports of failed requests."""
    error_report = re.compile(r"\[Django\] ERROR\b")
    return [email for email in lab.mail_server.messages if not error_report.match(email["Subject"])]


def assert_tasks_run(site: Site) -> None:
    """Check that a worker runs a task that a view sends, and that beat sends a periodic task."""
    ticks = get(site.hosts[0], "/about/")["ticks"]
    key = wait_until(lambda: site.clients.acknowledged[-1:], "a note")[0]
    with new_session() as session:
        assert session.post(f"{URL}/notes/{key}/publish/").status_code == 202
        wait_until(lambda: '"published": true' in session.get(f"{URL}/notes/{key}/").text, "a task")
    wait_until(lambda: get(site.hosts[0], "/about/")["ticks"] > ticks, "a periodic task")


def reboot(site: Site, host: Host) -> None:
    host.reboot()
    site.wait_until_healthy()
    site.clients.assert_no_failures()


def power_off(site: Site, host: Host) -> None:
    """Power off a machine. Requests may fail until the others have a leader and all the traffic."""
    others = [other for other in site.hosts if other is not host]
    with site.clients.tolerating_failures():
        host.power_off()
        site.lab.load_balancer.wait_for_machines([other.name for other in others])
        count = len(site.clients.acknowledged)
        wait_until(lambda: len(site.clients.acknowledged) > count + 10, "writes to resume")


def test_dry_run_changes_nothing_on_empty_machines(project: Site) -> None:
    for host in project.hosts:
        assert host.run("command -v python3", check=False) == ""
    before = [installed_files(host) for host in project.hosts]

    result = project.checkout.deploy("--dry-run")

    assert result.status == 0, result.output
    assert [installed_files(host) for host in project.hosts] == before
    assert list(NAS.iterdir()) == []
    for host in project.hosts:
        assert host.name in result.output


def test_first_install_enables_all_units_and_runs_tasks(site: Site) -> None:
    for host in site.hosts:
        states = host.run(f"systemctl is-enabled {' '.join(SERVICES)} {BACKUP_TIMER}")
        assert set(states.split()) == {"enabled"}
    assert_tasks_run(site)
    wait_until(lambda: any(path.is_file() for path in NAS.glob("archive/**/*")), "the archive")


def test_first_install_serves_the_cluster_page_and_its_static_files(site: Site) -> None:
    site.hosts[0].run(
        'mysite-manage shell -c "from django.contrib.auth.models import User; '
        "User.objects.create_superuser('alice', password='correct horse')\""
    )
    # Creating the user did not set the cookie that makes other machines wait for a write.
    site.clients.assert_no_failures()
    site.assert_no_write_is_lost()

    with new_session() as session:
        login = session.get(f"{URL}/admin/raftdjango/cluster/")
        form = {"username": "alice", "password": "correct horse"}
        form["csrfmiddlewaretoken"] = session.cookies["csrftoken"]
        page = session.post(login.url, data=form)

        assert page.status_code == 200
        assert page.url == f"{URL}/admin/raftdjango/cluster/"
        for host in site.hosts:
            assert host.name in page.text
        static_paths = re.findall(r'(?:href|src)="(/static/[^"]+)"', page.text)
        assert any(path.startswith("/static/raftdjango/") for path in static_paths)
        for path in static_paths:
            assert session.get(URL + path).status_code == 200, path


def test_first_install_gives_each_machine_only_its_own_key_and_env_file(site: Site) -> None:
    for owner in site.hosts:
        assert environment(owner)["RAFTDJANGO_NODE_ID"] == owner.name
        public = owner.run("find -L /etc/mysite.env /etc/mysite/tls/node.key -perm /o=rwx")
        assert public == ""
        key = private_key_line(owner)
        assignment = owner.run("grep ^RAFTDJANGO_NODE_ID= /etc/mysite.env")
        for host in site.hosts:
            assert bool(files_containing(host, key)) == (host is owner)
            assert bool(files_containing(host, assignment)) == (host is owner)


def test_first_install_reveals_no_secret(site: Site) -> None:
    shared = secrets(site.hosts[0])
    assert shared["API_KEY"] == API_KEY
    assert len(set(shared.values())) == len(shared)
    texts = {log.name: log.read_text() for log in site.lab.logs.glob("deploy-*.log")}
    for host in site.hosts:
        assert secrets(host) == shared
        # sudo logs every command line to the journal.
        texts[f"the journal of {host}"] = host.run("journalctl --no-pager")

    for secret in [*shared.values(), *map(private_key_line, site.hosts)]:
        assert len(secret) >= 16
        assert [name for name, text in texts.items() if secret in text] == []
        assert site.lab.laptop.run(f"grep -rlF -e {shlex.quote(secret)} . || true") == ""


def test_first_install_logs_exceptions_to_the_journal_and_the_log_file(site: Site) -> None:
    host = site.hosts[0]
    with pytest.raises(AssertionError, match="answered 500"):
        get(host, "/error/")

    line = "RuntimeError: This view always fails."
    wait_until(lambda: line in host.run("journalctl -u mysite-web"), "the traceback")
    assert line in host.run("cat /srv/mysite/data/site.log")
    assert host.run("find /srv/mysite/data -ignore_readdir_race ! -user mysite") == ""


def test_repeated_deploy_restarts_nothing(site: Site) -> None:
    before = [(current_release(host), invocations(host)) for host in site.hosts]
    site.deploy()
    assert [(current_release(host), invocations(host)) for host in site.hosts] == before


def test_migration_is_deployed_from_a_second_laptop(site: Site) -> None:
    secrets_before = secrets(site.hosts[0])
    checkout = Checkout(site.lab.second_laptop, site.lab.logs)
    checkout.laptop.run(f"git clone {site.checkout.directory} mysite")
    with (checkout.directory / "notes/models.py").open("a") as models:
        models.write('    color = models.TextField(db_default="yellow")\n')
    checkout.run("python manage.py makemigrations notes")
    site.commit_new_version(checkout)
    site.checkout.run(f"git pull --ff-only {checkout.directory} main")

    site.deploy(checkout=checkout)

    for host in site.hosts:
        assert get(host, f"/notes/{site.clients.acknowledged[0]}/")["color"] == "yellow"
        assert secrets(host) == secrets_before
    assert_tasks_run(site)


def test_broken_code_is_rolled_back_on_the_first_machine(site: Site) -> None:
    releases = [current_release(host) for host in site.hosts]
    invocations_before = {host: invocations(host) for host in site.hosts}
    # Only the web server imports this module, so `check` passes.
    site.checkout.replace("mysite/wsgi.py", "import os\n", "import os\nimport missing_module\n")
    site.checkout.commit("Break the web server")

    result = site.checkout.deploy()

    assert result.status == 1, result.output
    restarted = [host for host in site.hosts if invocations(host) != invocations_before[host]]
    assert len(restarted) == 1, result.output
    assert restarted[0].name in result.output
    assert [current_release(host) for host in site.hosts] == releases
    for host in site.hosts:
        assert get(host, "/about/")["version"] == site.version
        assert get(host, "/raft/health") == {"status": "ok"}
    site.wait_until_healthy()
    site.checkout.run("git revert --no-edit HEAD")


def test_interrupted_deploy_is_finished_by_running_it_again(site: Site) -> None:
    old_releases = {host: current_release(host) for host in site.hosts}
    site.commit_new_version()

    def is_restarting_the_second_machine() -> bool:
        return is_drained_by_deploy(site.hosts[1])

    result = site.checkout.deploy(kill_when=is_restarting_the_second_machine)

    assert result.status == -signal.SIGKILL, result.output
    assert any(current_release(host) == old_releases[host] for host in site.hosts)
    site.clients.assert_no_failures()

    site.deploy()

    assert len({current_release(host) for host in site.hosts}) == 1


def test_reboot_of_the_leader(site: Site) -> None:
    reboot(site, site.leader())


def test_reboot_of_each_machine(site: Site) -> None:
    for host in site.hosts:
        reboot(site, host)
    assert_tasks_run(site)


def test_power_off_sends_one_alert_and_one_recovery_email(site: Site) -> None:
    # On a busy machine, an earlier reboot can take long enough to cause a pair of emails.
    wait_until(lambda: len(alert_emails(site.lab)) % 2 == 0, "an earlier recovery email")
    earlier = len(alert_emails(site.lab))

    def new_emails() -> list[EmailMessage]:
        return alert_emails(site.lab)[earlier:]

    leader = site.leader()
    power_off(site, leader)
    alert = wait_until(new_emails, "the alert")[0]
    assert "ops@mysite.test" in alert["To"]
    assert leader.name in alert.get_body(["plain"]).get_content()

    leader.power_on()
    leader.wait_until_booted()
    site.wait_until_healthy()
    recovery = wait_until(lambda: new_emails()[1:], "the recovery email")[0]
    assert "recovered" in recovery["Subject"]
    assert "recovered" not in alert["Subject"]
    assert_tasks_run(site)
    assert [email["Subject"] for email in new_emails()] == [alert["Subject"], recovery["Subject"]]


def test_replacement_by_an_empty_machine_and_a_backup_afterwards(site: Site) -> None:
    lost = site.hosts[0]
    secrets_before = secrets(lost)
    power_off(site, lost)
    lost.wipe()
    lost.power_on()
    lost.wait_until_booted()

    result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert f"ssh-keygen -R {lost.address}" in result.output
    site.checkout.run(f"ssh-keygen -R {lost.address}")

    site.deploy()

    assert secrets(lost) == secrets_before
    assert site.status()["health"]["survives"] == 1

    # Start the backup service as the timers would: on all machines at once.
    acknowledged = set(site.clients.acknowledged)
    site.assert_no_write_is_lost()
    earlier_backups = set(NAS.glob("backups/**/*.sqlite3"))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: host.run("systemctl start mysite-backup"), site.hosts))

    (backup,) = set(NAS.glob("backups/**/*.sqlite3")) - earlier_backups
    with closing(sqlite3.connect(f"file:{backup}?immutable=1", uri=True)) as database:
        assert acknowledged <= {key for (key,) in database.execute("SELECT key FROM notes_note")}


def test_added_machine_joins_the_cluster(site: Site) -> None:
    added = site.lab.add_host()
    added.wait_until_booted()
    site.checkout.replace("mysite/production.py", '"10.0.0.3"', '"10.0.0.3", "n4": "10.0.0.4"')
    site.checkout.commit("Add a machine")

    site.deploy()

    def voters() -> set[str]:
        return {member["id"] for member in site.status()["members"] if member["voter"]}

    wait_until(lambda: voters() == {"n1", "n2", "n3", "n4"}, "four voters")
    assert secrets(added) == secrets(site.hosts[0])


def test_disabled_raftnode_stays_stopped_when_other_units_restart(site: Site) -> None:
    host = site.hosts[-1]
    other_services = [name for name in SERVICES if name != "mysite-raftnode.service"]
    # Stopping only the raftnode does not drain the machine, so requests may fail.
    with site.clients.tolerating_failures():
        host.run("systemctl disable --now mysite-raftnode")
        host.run(f"systemctl restart {' '.join(other_services)}")

        assert host.run("systemctl is-active mysite-raftnode", check=False) == "inactive"

        host.run("systemctl enable --now mysite-raftnode")
        site.wait_until_healthy()


@pytest.mark.parametrize(
    ("arguments", "messages"),
    [
        ('name="shop"', ["belongs to the site 'mysite'"]),
        ('name="mysite", data_dir="/srv/shop"', ["['NAME']", "DATA_DIR", "MEDIA_ROOT"]),
    ],
    ids=["name", "data_dir"],
)
def test_new_path_of_live_data_stops_the_deploy(
    site: Site, arguments: str, messages: list[str]
) -> None:
    before = [invocations(host) for host in site.hosts]
    site.checkout.replace("mysite/production.py", 'name="mysite"', arguments)

    result = site.checkout.deploy()

    assert result.status == 1, result.output
    for message in messages:
        assert message in result.output
    assert [invocations(host) for host in site.hosts] == before
    assert not any(host.path("/srv/shop").exists() for host in site.hosts)
    site.checkout.run("git restore .")


def test_databases_are_added_in_one_deploy_and_removed_in_another(site: Site) -> None:
    # Uploads are not replicated yet, so a replaced machine has taken its files with it.
    earlier_keys = set(site.clients.acknowledged)
    uploaded = {name for host in site.hosts for name in get(host, "/uploads/")["names"]}
    assert uploaded
    checkout = site.checkout
    checkout.replace("mysite/settings.py", "celery=True", "celery=True, cache=True, uploads=True")
    checkout.append("mysite/production.py", AUDIT_DATABASE)
    checkout.replace("notes/views.py", "cache.add", f"{AUDIT_QUERY}cache.add")
    site.commit_new_version()

    site.deploy()

    new_keys = set(site.clients.acknowledged) - earlier_keys
    uploaded |= {key for key in new_keys if key.startswith("0")}
    site.clients.assert_no_failures()
    wait_until(lambda: uploaded <= set(get(site.hosts[0], "/uploads/")["names"]), "all uploads")
    assert_tasks_run(site)

    checkout.replace("mysite/settings.py", " cache=True,", "")
    checkout.replace("mysite/production.py", AUDIT_DATABASE, "")
    checkout.replace("notes/views.py", AUDIT_QUERY, "")
    site.commit_new_version()

    site.deploy()


def test_data_directory_is_moved_as_the_manual_describes(site: Site) -> None:
    manual = (ROOT / "docs/ref/deploy.md").read_text().partition("### Move data")[2]
    commands = re.search(r"(?m)(^    .*\n)+", manual)[0]
    for host in site.hosts:
        host.run("mkdir /mnt/disk")
        host.run(commands)
        site.wait_until_healthy()
    site.checkout.replace("mysite/production.py", "https=", 'data_dir="/mnt/disk/mysite", https=')
    site.commit_new_version()

    site.deploy()


def test_databases_are_identical(site: Site) -> None:
    site.hosts[0].run("mysite-manage raftctl verify")
