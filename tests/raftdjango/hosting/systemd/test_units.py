"""`raftctl systemd` writes valid unit and environment files, and never overwrites a file."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from django.core.management import CommandError

from raftdjango.hosting.deploy.remote.site import QUEUE_WORKER_COMMENT, ownership_line
from raftdjango.hosting.systemd import celery_needs, project
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text import systemd_quoting
from tests.raftdjango.hosting.systemd.units import NODES, Write, as_systemd_reads, out, write

pytestmark = pytest.mark.extended

__all__ = ["out", "write"]

ODD = """a b%h $HOME ${HOME} "c" 'd' \\n `e` ; é#"""


def celery_app(directory: Path, name: str, scheduler: str, monkeypatch: pytest.MonkeyPatch) -> str:
    text = f"import celery\napp = celery.Celery(set_as_current=False, fixups=[])\napp.conf.beat_scheduler = {scheduler}"
    (directory / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(directory)
    return name


def sourced(file: Path, name: str) -> str:
    script = f'set -a; . "$0"; printf %s "${name}"'
    return subprocess.check_output(["/bin/sh", "-c", script, file], text=True, env={})


def test_each_node_gets_a_private_env_file_with_one_new_secret(write: Write, out: Path) -> None:
    assert "contain a new RAFTDJANGO_SECRET" in write()
    files = sorted(out.glob("*.env"))
    assert [sourced(file, "RAFTDJANGO_NODE_ID") for file in files] == list(NODES)
    assert {file.stat().st_mode & 0o777 for file in files} == {0o600}
    (secret,) = {sourced(file, "RAFTDJANGO_SECRET") for file in files}
    assert len(secret) > 32


def test_variables_are_copied_exactly(write: Write, out: Path, monkeypatch: Any) -> None:
    values = {"RAFTDJANGO_SECRET": ODD, "KEY": "two\nlines\\\n", "EMPTY": "", "TILDE": "~"}
    for name, value in (values | {"RAFTDJANGO_NODE_ID": "a"}).items():
        monkeypatch.setenv(name, value)
    printed = write(*(f"--env={name}" for name in ("KEY", "EMPTY", "TILDE", "RAFTDJANGO_NODE_ID")))
    assert {name: sourced(out / "b.env", name) for name in values} == values
    assert sourced(out / "b.env", "RAFTDJANGO_NODE_ID") == "b"
    assert "SECRET" not in printed


def test_secret_from_settings_is_not_written_to_env_files(
    write: Write, out: Path, settings: Any
) -> None:
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"SECRET": "what a file of the project holds"}
    write()
    assert "SECRET" not in (out / "a.env").read_text()


def test_options_default_to_the_deploy_setting(write: Write, out: Path, settings: Any) -> None:
    deploy = {"NAME": "shop", "WEB": "sleep 9000", "PORT": 9000, "DRAIN_S": 77}
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": deploy}
    write()
    unit = (out / "shop-web.service").read_text()
    assert "sleep 9000" in unit
    assert "/run/shop-web 77" in unit

    shutil.rmtree(out)
    write("--name=other", "--port=8000", "--drain=0")
    unit = (out / "other-web.service").read_text()
    assert "0.0.0.0:8000" in unit
    assert "/run/other-web 0" in unit


def test_only_workers_pause(write: Write, out: Path, settings: Any) -> None:
    deploy = {"PROCESSES": {"queue": "sleep 9"}}
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": deploy}
    write()
    line = "\nEnvironment=RAFTDJANGO_PAUSE_SIGNAL=SIGTERM\n"
    units = [path.name for path in out.iterdir() if line in path.read_text()]
    assert units == ["mysite-process-queue.service"]


def test_raftnode_may_write_the_files_of_a_mailer(write: Write, out: Path, settings: Any) -> None:
    settings.MAILERS = {"default": {"OPTIONS": {"file_path": "/srv/mail"}}}
    write()
    assert "-/srv/mail" in (out / "mysite-raftnode.service").read_text()


def test_celery_app_is_found_in_any_module_that_the_project_loads(
    write: Write, out: Path, tmp_path: Path, settings: Any, monkeypatch: Any
) -> None:
    settings.CELERY_BROKER_URL = "raftdjango://"
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop_settings")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "manage.py")])
    assert json.loads(write("--json"))["is_worker_missing"]

    shutil.rmtree(out)
    celery_app(tmp_path, "shop_worker", "'celery.beat:Scheduler'", monkeypatch)
    (tmp_path / "shop_tasks.py").write_text("from shop_worker import app")
    import_module("shop_tasks")
    assert not json.loads(write("--json", "--name=shop"))["is_worker_missing"]
    assert "-A shop_worker:app worker" in (out / "shop-celery.service").read_text()


def test_only_a_converted_legacy_site_gets_units(write: Write, out: Path, settings: Any) -> None:
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"LEGACY": True}}
    with pytest.raises(CommandError, match="Convert the site"):
        write()
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"LEGACY": False}}
    write()
    assert (out / "mysite-raftnode.service").exists()


def test_a_node_id_in_the_settings_is_pointed_out(write: Write, settings: Any) -> None:
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"NODE_ID": "b"}
    assert "overrides RAFTDJANGO_NODE_ID" in write()


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_all_units(
    write: Write, out: Path, tmp_path: Path, monkeypatch: Any
) -> None:
    ours = "type('Scheduler', (), {'__module__': 'raftdjango.celery.scheduler'})"
    write("--celery", celery_app(tmp_path, "with_our_scheduler", ours, monkeypatch))
    commands = re.findall(r"ExecStart:\s+Command Line: \S+ (.*)", as_systemd_reads(out))
    assert sorted(commands) == [
        "-m raftdjango.celery.service -A with_our_scheduler beat --loglevel INFO",
        "-m raftdjango.celery.service -A with_our_scheduler worker --loglevel INFO",
        "-m raftdjango.web.wsgi_server mysite.wsgi:application --preload --bind 0.0.0.0:8000 "
        "--timeout 60 --graceful-timeout 60",
        "manage.py raftctl alerts --skip-checks --no-email",
        "manage.py raftnode",
    ]


@pytest.mark.needs("systemd-analyze")
def test_systemd_reads_odd_paths_and_arguments_as_they_are(
    write: Write, out: Path, tmp_path: Path, settings: Any, monkeypatch: Any
) -> None:
    program = tmp_path / "a b%h $c"
    program.symlink_to(sys.executable)
    monkeypatch.setattr(sys, "argv", [f"/srv/{ODD}/manage.py"])
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DATA_DIR": f"/var/{ODD}"}
    # Newer Django versions would open the log file if the `settings` fixture set `LOGGING`.
    logging = {"handlers": {"file": {"filename": "/var/log/my site/django.log"}}}
    monkeypatch.setattr(project.settings, "LOGGING", logging)
    write("--name", "mysite", "--web", shlex.join([str(program), ODD, ";", ""]))
    read = as_systemd_reads(out)
    assert f"WorkingDirectory: /srv/{ODD}\n" in read
    assert f"RequiresMountsFor: /var/{ODD} " in read
    assert f"ReadWritePaths: /srv/mysite/data /var/{ODD} -" in read
    assert " -/var/log/my site" in read
    (line,) = re.findall(r'Command Line: (".*)', read)
    # systemd turns $$ into $ only when it starts the command.
    arguments = shlex.split(line.replace("\\$", "$").replace("\\`", "`"))
    assert arguments[:3] == [str(program), ODD.replace("$", "$$"), ";"]


def writable(out: Path, service: str) -> list[str]:
    text = (out / f"mysite-{service}.service").read_text()
    return shlex.split(" ".join(re.findall(r"^ReadWritePaths=(.*)", text, re.MULTILINE)))


@pytest.mark.parametrize("archive", ["/mnt/my site", Path("/mnt/my site"), "old", "bucket"])
def test_services_get_write_access_to_configured_directories(
    write: Write, out: Path, settings: Any, archive: str | Path
) -> None:
    local = "django.core.files.storage.FileSystemStorage"
    settings.STORAGES = {
        "default": {"BACKEND": local, "OPTIONS": {"location": "/srv/mysite/media"}},
        "old": {"BACKEND": local, "OPTIONS": {"location": "/mnt/my site"}},
        "backups": {"BACKEND": local, "OPTIONS": {"location": "/usr/local/backups"}},
        "bucket": {"BACKEND": "django.core.files.storage.InMemoryStorage"},
        "broken": {"BACKEND": "not.installed"},
    }
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"ARCHIVE": archive}
    printed = write()
    is_local = archive != "bucket"
    assert ("-/mnt/my site" in writable(out, "raftnode")) == is_local
    assert ("directory /mnt/my site must exist" in printed) == is_local
    assert "-/usr/local/backups" not in writable(out, "raftnode")
    assert writable(out, "web") == ["-/usr/local/backups"]


def directives(out: Path, service: str) -> dict[str, str]:
    text = (out / f"mysite-{service}.service").read_text()
    return dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))


def test_raftnode_can_write_to_directories_that_libraries_use(
    write: Write, out: Path, settings: Any
) -> None:
    settings.FILE_UPLOAD_TEMP_DIR = Path("/var/tmp/uploads")
    settings.CACHES = {"default": {"BACKEND": project.FILE_CACHE_BACKEND, "LOCATION": "/var/c"}}
    write()
    assert {"-/var/tmp/uploads", "-/var/c", "-/tmp"} <= set(writable(out, "raftnode"))
    assert "PrivateTmp" not in directives(out, "raftnode")


def test_units_survive_a_killed_child_and_leave_the_raftnode_stopped(
    write: Write, out: Path, tmp_path: Path, monkeypatch: Any
) -> None:
    write("--celery", celery_app(tmp_path, "any_app", "'celery.beat:Scheduler'", monkeypatch))
    for service in ("raftnode", "web", "celery"):
        unit = directives(out, service)
        assert (unit["OOMPolicy"], unit["Wants"]) == ("continue", "network-online.target")
    assert "mysite-raftnode.service" in directives(out, "web")["After"]
    assert sourced(out / "a.env", "RAFTDJANGO_SERVICE") == "mysite-raftnode"


@pytest.mark.parametrize(("drain", "stop_timeout"), [("10", "175"), ("300", "310")])
def test_web_timeouts_cover_the_longest_wait(
    write: Write, out: Path, settings: Any, monkeypatch: Any, drain: str, stop_timeout: str
) -> None:
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"COMMIT_TIMEOUT_S": 20}
    monkeypatch.setitem(settings.DATABASES["default"], "OPTIONS", {"timeout": 120})
    write("--port", "9000", "--drain", drain)
    unit = directives(out, "web")
    assert unit["ExecStart"].endswith(":9000 --timeout 165 --graceful-timeout 165")
    assert unit["TimeoutStopSec"] == stop_timeout


@pytest.mark.parametrize(
    ("main_pid", "others", "expected_output"),
    [("42", [], "slept 7 with stopping\n"), ("42", ["deploy"], ""), ("", [], "")],
)
def test_stopping_the_web_unit_drains_the_machine(
    write: Write, out: Path, tmp_path: Path, main_pid: str, others: list[str], expected_output: str
) -> None:
    write("--drain", "7")
    unit = directives(out, "web")
    assert unit["Environment"] == f"RAFTDJANGO_DRAIN_DIR=/run/{unit['RuntimeDirectory']}"
    assert unit["RuntimeDirectoryPreserve"] == "yes"
    directory = tmp_path / "run"
    directory.mkdir()
    for name in others:
        (directory / name).touch()
    sleep = tmp_path / "sleep"
    sleep.write_text(f'#!/bin/sh\necho slept "$1" with $(ls {directory})')
    sleep.chmod(0o755)

    def run(directive: str) -> str:
        line = unit[directive].replace("/run/mysite-web", str(directory)).replace("$$", "$")
        environment = {"MAINPID": main_pid, "PATH": f"{tmp_path}:{os.defpath}"}
        return subprocess.check_output(shlex.split(line), env=environment, text=True)

    assert run("ExecStop") == expected_output
    assert (directory / "stopping").exists() == bool(main_pid)
    run("ExecStopPost")
    assert [path.name for path in directory.iterdir()] == others


def test_web_and_beat_units_are_skipped_for_unknown_setups(
    write: Write, out: Path, tmp_path: Path, settings: Any, monkeypatch: Any
) -> None:
    settings.WSGI_APPLICATION = None
    app = celery_app(tmp_path, "with_another_scheduler", "'celery.beat:Scheduler'", monkeypatch)
    printed = write("--celery", app)
    assert "No unit was generated for a web server" in printed
    assert "every machine would send each periodic task" in printed
    services = {path.stem for path in out.glob("*.service")}
    assert services == {"mysite-raftnode", "mysite-celery", "mysite-alerts"}


@pytest.mark.parametrize("is_link", [False, True])
def test_no_file_is_replaced(write: Write, out: Path, is_link: bool) -> None:
    out.mkdir()
    if is_link:
        (out / "c.env").symlink_to(out / "elsewhere")
    else:
        (out / "c.env").write_text("mine")
    with pytest.raises(CommandError, match=r"No files were written.* already contains c\.env"):
        write()
    assert [path.name for path in out.iterdir()] == ["c.env"]
    assert is_link or (out / "c.env").read_text() == "mine"


def test_a_failure_leaves_no_file(write: Write, out: Path, monkeypatch: Any) -> None:
    def fail_at_last(path: Path, *arguments: int, real: Any = os.open, **options: int) -> int:
        if "c.env" in Path(path).name:
            raise OSError("No space left on device")
        return real(path, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", fail_at_last)
        with pytest.raises(CommandError, match=r"No files were written.*No space"):
            write()
    assert not list(out.iterdir())


@pytest.mark.parametrize(
    ("options", "said"),
    [
        (["--name", "../up"], "Use --name to specify"),
        (["--user", "two\nlines"], "Use --user to specify"),
        (["--user", ""], "should not run as root"),
        (["--env", "NOT_SET_ANYWHERE"], "is not set"),
        (["--web", "not-installed"], "--web is not installed"),
        (["--web", "sh 'open"], "not a valid shell command"),
        (["--web", "sh 'two\nlines'"], "not allowed in a unit file"),
        (["--port", "80"], "from 1024 to 65535"),
        (["--port", "9000", "--web", "sh"], "cannot be combined"),
        (["--drain", "-1"], "cannot be negative"),
        (["--celery", "not_installed"], "cannot be loaded"),
    ],
)
def test_invalid_options_are_rejected_and_nothing_is_written(
    write: Write, out: Path, options: list[str], said: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(CommandError, match=said):
        write(*options)
    assert not out.exists()


def test_node_id_containing_a_path_is_rejected(write: Write, out: Path, settings: Any) -> None:
    settings.RAFTDJANGO = {"NODES": {"../a": NODES["a"]}}
    with pytest.raises(CommandError, match="is invalid"):
        write()


@pytest.mark.parametrize(
    ("quote", "arguments"),
    [
        (systemd_quoting.escape_line_value, ["/srv/a "]),
        (systemd_quoting.escape_line_value, ["/srv/a\\"]),
        (systemd_quoting.format_command_line, [["/srv/it's/python"]]),
        (systemd_quoting.format_command_line, [["/srv/${a}/python"]]),
        (systemd_quoting.format_assignment, ["A-B", ""]),
        (systemd_quoting.format_assignment, ["A", "\udcff"]),
    ],
)
def test_quoting_rejects_values_that_systemd_cannot_read(quote: Any, arguments: list[Any]) -> None:
    with pytest.raises(OperationAborted):
        quote(*arguments)


@pytest.mark.needs("systemd-analyze")
def test_backup_and_alert_units(write: Write, out: Path, settings: Any) -> None:
    settings.ADMINS = ["ops@example.com"]
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"BACKUPS": "/usr/local/my backups"}
    assert "mysite-backup.timer /etc/systemd/system" in write()
    assert "ReadWritePaths: -/usr/local/my backups" in as_systemd_reads(out)
    timer = out / "mysite-backup.timer"
    verified = subprocess.run(["systemd-analyze", "verify", timer], capture_output=True, text=True)
    assert verified.returncode == 0
    assert "mysite" not in verified.stderr
    backup = (out / "mysite-backup.service").read_text()
    assert 'ReadWritePaths="-/usr/local/my backups"' in backup
    assert "[Install]" not in backup
    assert directives(out, "backup")["ExecStart"].endswith("autobackup --retry")
    assert [path.name for path in out.glob("*.timer")] == ["mysite-backup.timer"]
    alerts = (out / "mysite-alerts.service").read_text()
    assert "raftctl alerts" in alerts
    assert "raftnode.service" not in alerts


def test_archive_is_rehearsed_without_daily_backups(write: Write, out: Path, settings: Any) -> None:
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"ARCHIVE": "/mnt/archive"}
    write()
    assert directives(out, "backup")["ExecStart"].endswith("autobackup --rehearse --if-due")
    assert [path.name for path in out.glob("*.timer")] == ["mysite-backup.timer"]


def test_health_checks_run_without_admins(write: Write, out: Path) -> None:
    write()
    assert directives(out, "alerts")["ExecStart"].endswith("--no-email")


# -- Jobs, processes and Celery --------------------------------------------------------------------


@pytest.mark.needs("systemd-analyze")
def test_jobs_and_processes_become_units(write: Write, out: Path, settings: Any) -> None:
    settings.TIME_ZONE = "Asia/Tokyo"
    jobs = {"tidy": {"schedule": "30 2 * * *", "command": "manage.py check '100%h'"}}
    processes = {"mail": "python -m celery worker", "bot": "sh -c 'exec a > b'"}
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"JOBS": jobs, "PROCESSES": processes}}
    assert "mysite-job-tidy.timer /etc/systemd/system" in write()
    assert f'2 * * *" -v2 -- {sys.executable} manage.py check 100%h\n' in as_systemd_reads(out)
    timer = (out / "mysite-job-tidy.timer").read_text()
    assert timer.startswith(ownership_line("mysite", "mysite-job-tidy.timer"))
    assert "OnCalendar=*-*-* 02:30:00 Asia/Tokyo\n" in timer
    assert "Persistent=yes" in timer
    assert "NotifyAccess" in directives(out, "process-mail")
    assert "NotifyAccess" not in directives(out, "process-bot")


@pytest.mark.parametrize(
    ("deploy", "message"),
    [
        ({"JOBS": {"a": "true"}}, "must be a dictionary"),
        ({"JOBS": {"a": {"schedule": "daily", "command": "true"}}}, "invalid schedule"),
        ({"PROCESSES": {"../a": "true"}}, "invalid name"),
        ({"PROCESSES": {"a": "echo 'open"}}, "unclosed quote"),
        ({"JOBS": {"a": {"schedule": "* * * * *", "command": "a | b"}}}, r"sh -c 'a \| b'"),
        ({"PROCESSES": {"a": "a > b"}}, "sh -c 'exec PROGRAM"),
        ({"PROCESSES": {"a": "/bin/sh -ec 'celery worker -c $N'"}}, "sh -c 'exec PROGRAM"),
        ({"PROCESSES": {"a": "not-installed"}}, "not installed"),
        ({"PROCESSES": {"a": "manage.py typo"}}, "'typo', which does not exist"),
    ],
)
def test_invalid_job_or_process_is_rejected(
    write: Write, settings: Any, deploy: dict[str, Any], message: str
) -> None:
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": deploy}
    with pytest.raises(CommandError, match=message):
        write()


@pytest.mark.parametrize(
    ("code", "message", "remedy"),
    [
        ("app.add_periodic_task(9, app.signature('a'))", "No scheduler", {"EXTERNAL": ["beat"]}),
        ("app.conf.beat_scheduler = dict", "No scheduler", {"EXTERNAL": ["beat"]}),
        ("app.conf.task_routes = {'*.send': {'queue': 'q'}}", "'q'", {"EXTERNAL": ["queue:q"]}),
        ("send.queue = 'q'", "-Q q -n q@%h'", {"PROCESSES": {"q": "celery worker -Q q -n q@%h"}}),
    ],
)
def test_tasks_that_no_unit_would_handle_are_reported(
    write: Write, out: Path, settings: Any, monkeypatch: Any, code: str, message: str, remedy: Any
) -> None:
    def find_problems(extra_code: str, deploy: Any) -> Any:
        module = ModuleType("shop_app")
        source = (
            "import celery\napp = celery.Celery(set_as_current=False, fixups=[])\n"
            "@app.task(shared=False)\ndef send(): pass\n"
        )
        exec(source + extra_code, vars(module))
        monkeypatch.setitem(sys.modules, "shop_app", module)
        settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": deploy}
        shutil.rmtree(out, ignore_errors=True)
        return json.loads(write("--json", "--celery=shop_app"))["problems"]

    monkeypatch.setattr(celery_needs, "apps", SimpleNamespace(is_installed=lambda name: False))
    assert not find_problems("", {})
    routes = "{re.compile('(?!celery[.])'): {'queue': 'q'}}"
    one_queue = f"import re; app.conf.update(task_queues={{'q': {{}}}}, task_routes={routes})"
    assert not find_problems(one_queue, {})
    (problem,) = find_problems(code, {})
    assert message in problem
    assert not find_problems(code, remedy)


@pytest.mark.parametrize(
    ("command", "is_rejected"),
    [
        ("celery -A shop beat", True),
        ("python -m celery worker -B", True),
        ("celery beat --scheduler=django_celery_beat.schedulers:DatabaseScheduler", True),
        ("celery beat -S redbeat.RedBeatScheduler", False),
        ("celery worker -Q beat", False),
    ],
)
def test_scheduler_without_a_lock_cannot_be_a_process(
    monkeypatch: Any, command: str, is_rejected: bool
) -> None:
    app = import_module("celery").Celery(set_as_current=False, fixups=[])
    monkeypatch.setattr("celery.app.utils.find_app", lambda name: app)
    problems = celery_needs.CeleryApp("shop").find_problems([command.split()], ["beat", "worker"])
    assert list(problems) == ([celery_needs.DUPLICATE_SCHEDULER] if is_rejected else [])


def test_missing_worker_is_reported_for_any_broker(
    write: Write, out: Path, settings: Any, monkeypatch: Any
) -> None:
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop_settings")
    settings.CELERY_BROKER_URL = "redis://broker.invalid"
    assert "no worker would run" in write()
    shutil.rmtree(out)
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"EXTERNAL": ["worker"]}}
    assert "no worker would run" not in write()


@pytest.mark.parametrize("concurrency", ["auto", 3])
def test_celery_commands_of_a_sized_site(write, out, settings, monkeypatch, concurrency):
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"CELERY_CONCURRENCY": concurrency}}
    name = f"app_{uuid4().hex}"
    ours = "type('Scheduler', (), {'__module__': 'raftdjango.celery.scheduler'})"
    write("--celery", celery_app(out.parent, name, ours, monkeypatch))
    assert f"service -A {name} beat" in (out / "mysite-beat.service").read_text()
    worker = (out / "mysite-celery.service").read_text()
    assert f"-m raftdjango.celery.service -A {name} worker" in worker
    assert ("--concurrency 3" in worker) == (concurrency == 3)
    assert "NotifyAccess=main" in worker


@pytest.mark.parametrize(
    ("command", "consumer", "signal"),
    [
        ("run_huey", {}, "SIGINT"),
        ("run_huey -g TERM", {}, "SIGTERM"),
        ("run_huey", {"graceful_signal": "TERM"}, "SIGTERM"),
        ("db_worker", {}, "SIGTERM"),
        ("bot", {}, None),
    ],
)
def test_queue_worker_gets_its_graceful_signal(
    write: Write, out: Path, settings: Any, command: str, consumer: Any, signal: str | None
) -> None:
    settings.HUEY = {"consumer": consumer}
    processes = {"tasks": f"sh -c 'exec python manage.py {command}'"}
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"PROCESSES": processes}}
    write()
    assert directives(out, "process-tasks").get("KillSignal") == signal
    unit = (out / "mysite-process-tasks.service").read_text()
    assert (QUEUE_WORKER_COMMENT in unit) == bool(signal)
