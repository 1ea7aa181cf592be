"""Check the results of the first deploy, with or without a load balancer."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from tests.system.hosts.checkout import API_KEY
from tests.system.hosts.clients import URL, new_session
from tests.system.hosts.deployment import (
    BACKUP_TIMER,
    PROXY,
    SERVICES,
    DnsSite,
    Site,
    environment,
    secrets,
)
from tests.system.hosts.host import NAS, Host
from tests.system.hosts.waiting import wait_until


def files_containing(host: Host, text: str) -> list[str]:
    directories = "/etc /home /mnt/nas /root /srv /tmp /usr/local /var/tmp"
    # The installed manual and README show the same variables as a machine's env file.
    exclusions = "--exclude-dir=.venv --exclude='*.md' --exclude=METADATA"
    command = f"grep -rlF --devices=skip {exclusions} -e {shlex.quote(text)} {directories}"
    return host.run(command, check=False).splitlines()


def private_key_line(host: Host) -> str:
    """Return a line of the machine's TLS key that no other key contains."""
    config = json.loads(host.run("cat /etc/mysite.proxy.json"))
    return config["apps"]["tls"]["certificates"]["load_pem"][0]["key"].splitlines()[1]


def test_first_install_enables_all_units_and_runs_tasks(site: Site) -> None:
    for host in site.hosts:
        states = host.run(f"systemctl is-enabled {' '.join(SERVICES)} {PROXY} {BACKUP_TIMER}")
        assert set(states.split()) == {"enabled"}
    site.assert_tasks_run()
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
        page = session.post(login.url, data=form, headers={"Origin": URL})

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
        public = owner.run("find -L /etc/mysite.env /etc/mysite.proxy.json -perm /o=rwx")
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
    assert site.request(site.hosts[0], "/error/").status_code == 500

    line = "RuntimeError: This view always fails."
    # During an election, for example, the proxy may pass the request to another machine.
    (host,) = wait_until(
        lambda: [host for host in site.hosts if line in host.run("journalctl -u mysite-web")],
        "the traceback",
    )
    assert line in host.run("cat /srv/mysite/data/site.log")
    assert host.run("find /srv/mysite/data -ignore_readdir_race ! -user mysite") == ""


def test_first_install_leaves_the_caddy_service_of_debian_stopped(site: Site) -> None:
    for host in site.hosts:
        assert host.run("systemctl is-active caddy", check=False) == "inactive"


def test_first_install_exposes_neither_the_application_nor_the_admin_endpoint(site: Site) -> None:
    public_ports = {80, 443} if isinstance(site, DnsSite) else {8000}
    for host in site.hosts:
        # This includes the loopback interface, to which every local user can connect.
        listeners = host.run("ss --listening --tcp --numeric --no-header").splitlines()
        ports = {int(line.split()[3].rpartition(":")[2]) for line in listeners}
        assert ports == {22, 7001, 7002, *public_ports}

    host = site.hosts[0]
    for path in ("/run/mysite-web.sock", "/run/mysite-proxy/admin.sock"):
        code = f"import socket; socket.socket(socket.AF_UNIX).connect({path!r})"
        host.run(f'runuser -u mysite -- python3 -c "{code}"')
        with pytest.raises(AssertionError, match="PermissionError"):
            host.run(f'runuser -u admin -- python3 -c "{code}"')
    # Caddy chooses the mode of its access log, so only the directory protects that file.
    files = "find -L /etc/mysite.proxy.json /var/lib/mysite-proxy -type f"
    assert host.run(f"{files} -perm /o=r -not -name access.log") == ""
    readable_by = files + " -exec runuser -u {} -- test -r {{}} ';' -print"
    assert "access.log" in host.run(readable_by.format("mysite"))
    assert host.run(readable_by.format("admin")) == ""
