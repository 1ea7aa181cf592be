"""A module that chooses between environments gets one answer, whose steps this module follows."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftdjango.init import command
from raftdjango.utils.files.ignore_rules import docker_excludes, parse_docker
from tests.raftdjango.cli.script import parse
from tests.support.waiting import TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.needs("git")]

CONTAINER = ["--container", "--domain=example.com", "--backups=none", "--alerts=none"]
FALLBACK = "try:\n    from .dev import *\nexcept:\n    from .prod import *"
BY_VARIABLE = 'if "LIVE" in os.environ:\n    from .prod import *\nelse:\n    from .dev import *'
DOCKERFILE = """\
FROM python:3.12-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install -r requirements.txt
COPY . .
RUN mkdir data && \\
    python manage.py collectstatic
CMD ["./start.sh"]
"""


def make_package(site, switch):
    base = site.root / "mysite/settings/base.py"
    base.parent.mkdir()
    (site.root / "mysite/settings.py").rename(base)
    site.append(
        base,
        'DATABASES["default"]["NAME"] = BASE_DIR / os.environ.get("DB_NAME", "db.sqlite3")',
        'INSTALLED_APPS = ["django.contrib.staticfiles"]',
        'STATIC_URL, STATIC_ROOT = "static/", BASE_DIR / "static"',
        'STATICFILES_DIRS = [BASE_DIR / "assets"]',
    )
    site.append("assets/site.css", "body {}")
    site.append("mysite/settings/__init__.py", switch)
    site.append("mysite/settings/dev.py", "from .base import *", "DEBUG = True")
    site.append("mysite/settings/prod.py", "from .base import *", 'N = int(os.environ["THREADS"])')
    site.append("mysite/wsgi.py", 'environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")')


def follow_steps(site, output):
    def edit(name, change):
        path = site.root / name
        path.write_text(change(path.read_text() if path.exists() else ""))

    for name in re.findall(r"Empty (\S+)\.", output):
        edit(name, lambda text: "")
    for name in re.findall(r"Remove the imports of .+? from (\S+)\.", output):
        edit(name, lambda text: text.partition('if "LIVE"')[0])
    for name, line in re.findall(r"(?:Begin|Create) (\S+) with the line '(.+?)'", output):
        edit(name, lambda text, line=line: f"{line}\n{text}")
    for name, old, new in re.findall(r"In (\S+), replace (\S+) with (\S+)\.", output):
        edit(name, lambda text, old=old, new=new: text.replace(old, new))


def edit_dockerfile(text, output):
    lines = text.splitlines()
    for verb, number, line in re.findall(r"(Replace|Insert) .*line (\d+).*:\n +(.+)", output):
        index = int(number) - 1
        lines[index : index + (verb == "Replace")] = [line]
    ending = re.search(r"directory of manage.py:\n((?: .+\n)+)", output)[1]
    return "\n".join([*lines, ending])


def build(dockerfile, context, image):
    """Run a Dockerfile's steps as plain commands, and return the image's command."""
    rules = parse_docker((context / ".dockerignore").read_text().splitlines())
    names = [str(path.relative_to(context)) for path in context.rglob("*") if path.is_file()]
    names = [name for name in names if not docker_excludes(rules, name)]
    variables = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}"}
    variables["PYTHONPATH"] = os.environ["PYTHONPATH"]
    # Like pip, this function needs the wheel that the requirements name.
    fake_pip = 'pip() { ls $(cat "$3"); }'
    steps = [line.split(maxsplit=1) for line in dockerfile.replace("\\\n", "").splitlines()]
    for keyword, arguments in steps:
        if keyword == "COPY":
            source = Path(arguments.split()[0])
            for name in (name for name in names if Path(name).is_relative_to(source)):
                (image / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(context / name, image / name)
        elif keyword == "ENV":
            variables.update(pair.split("=") for pair in arguments.split())
        elif keyword == "RUN":
            script = ["sh", "-c", f"{fake_pip}; {arguments}"]
            subprocess.run(script, cwd=image, env=variables, check=True, timeout=TIMEOUT_S)
    return json.loads(steps[-1][1])


def test_one_answer_leads_to_an_image_that_builds(site, capfd, tmp_path):
    make_package(site, FALLBACK)
    site.append("Dockerfile", DOCKERFILE)
    site.append(".dockerignore", "/mysite/settings/dev.py")
    site.append("requirements.txt", "./vendor/raftdjango.whl")
    site.append("vendor/raftdjango.whl")
    output = site.rejection()
    assert "Answer this question" not in output
    follow_steps(site, output)
    assert '"mysite.settings.prod"' in (site.root / "mysite/wsgi.py").read_text()
    assert command.run(parse("init", "--yes", *CONTAINER)) == 0
    dockerfile = edit_dockerfile(DOCKERFILE, capfd.readouterr().out)
    assert build(dockerfile, site.root, tmp_path) == ["raftdjango", "run"]
    assert (tmp_path / "static/site.css").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("switch", "options"),
    [
        (f"import os\n{BY_VARIABLE}", ["--settings=mysite.settings.dev"]),
        (f'from .base import *\nTIME_ZONE = "UTC"\n{BY_VARIABLE}', []),
    ],
    ids=["selected by an option", "with its own settings"],
)
def test_other_switches_need_only_one_answer(site, switch, options):
    make_package(site, switch)
    follow_steps(site, site.rejection(*options))
    assert "Write mysite/settings/dev.py, mysite/settings/cluster.py." in site.plan(*CONTAINER)


def test_module_that_imports_only_its_overrides_needs_only_one_answer(site):
    site.append("mysite/live.py", 'DATABASES["default"]["NAME"] = "/srv/live.sqlite3"')
    site.add_settings('if "LIVE" in os.environ:', "    from .live import *")
    follow_steps(site, site.rejection())
    assert "Write mysite/dev.py." in site.plan()


def test_obstacles_behind_the_switch_are_part_of_the_answer(site):
    make_package(site, FALLBACK)
    site.append("mysite/settings/prod.py", "import only_on_the_server")
    output = site.rejection("--container")
    assert "Empty mysite/settings/__init__.py." in output
    assert "mysite.settings.prod does not load" in output
