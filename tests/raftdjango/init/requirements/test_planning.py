"""The edits and instructions for each way of listing packages. No installer runs."""

import codecs
import zipfile
from functools import cache
from importlib import metadata
from importlib.metadata import version

import pytest

from raftdjango.init.requirements import RequirementsError, environment, plan_requirements, wheels
from raftdjango.init.requirements.__main__ import main
from tests.support.package_versions import pretend_installed

pytestmark = pytest.mark.extended

WHEEL = wheels.RAFTDJANGO.path


@pytest.fixture(scope="module", autouse=True)
def _read_metadata_once():
    with pytest.MonkeyPatch.context() as monkeypatch:
        for name in ("version", "requires"):
            monkeypatch.setattr(metadata, name, cache(getattr(metadata, name)))
        yield


def write(project, files):
    for name, content in files.items():
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_bytes(content.encode() if isinstance(content, str) else content)


def snapshot(root):
    return {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}


def edit(root, extras=(), packages=()):
    """Apply the edits, and check that planning is read-only and that no edits remain."""
    options = {"extras": set(extras), "packages": set(packages), "production": True}
    before = snapshot(root)
    plan = plan_requirements(root, **options)
    assert snapshot(root) == before
    write(root, plan.edits)
    assert not plan_requirements(root, **options).edits
    return plan


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("bom", "encoding"),
    [
        (b"", "utf-8"),
        (b"# coding: latin-1\n", "latin-1"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
    ],
)
def test_encoding_and_line_endings_are_kept(project, bom, encoding, newline):
    def encode(text):
        return bom + text.replace("\n", newline).encode(encoding)

    original = "Django \\\n  >=5.2\n\n# café\n--prefer-binary\npillow  # images"
    write(project, {"requirements.txt": encode(original)})
    assert list(edit(project).edits.values()) == [encode(f"{original}\n{WHEEL}\n")]


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"django\n# caf\xe9\n", r"Line 2 of .*requirements\.txt is not valid UTF-8"),
        (b"django\n" + "pillow\r\n".encode("utf-16-le"), r"requirements\.txt .* UTF-16"),
    ],
)
def test_file_that_pip_cannot_read_is_rejected(project, content, reason):
    write(project, {"requirements.txt": content})
    with pytest.raises(RequirementsError, match=reason):
        edit(project)


@pytest.mark.parametrize(
    "line",
    [
        "raftdjango[tls]==0.5.0",
        "RaftDjango[tls] @ file:///home/me/code",
        "-e ../raftdjango[tls]",
        "-e git+https://example.com/code.git@abc#egg=raftdjango[tls]",
        "./vendor/raftdjango-0.5.0-py3-none-any.whl[tls]",
    ],
)
def test_other_sources_of_raftdjango_are_replaced(project, line):
    write(project, {"requirements.txt": f"{line}  # replication\ndjango\n"})
    edit(project, extras=["celery"])
    expected = f"{WHEEL}[celery,tls]  # replication\ndjango\n"
    assert (project / "requirements.txt").read_text() == expected


def test_requirement_that_excludes_the_installed_version_is_reported(project):
    others = "django\nabsent==1\npillow<1; python_version < '3'\n"
    write(project, {"requirements.txt": f"pytest>=999\n{others}"})
    (note,) = edit(project).notes
    assert "does not match requirements.txt" in note
    assert f"You have pytest {version('pytest')} instead of >=999. " in note

    write(project, {"requirements.txt": f"pytest=={version('pytest')}\n{others}"})
    assert not edit(project).notes


@pytest.mark.parametrize("line", ["Celery==5.3.6", "celery>=5.5"])
def test_package_that_the_plan_upgrades_is_not_reported(project, monkeypatch, line):
    installed_version = environment.installed_version
    monkeypatch.setattr(
        environment,
        "installed_version",
        lambda name: "5.3.6" if name.lower() == "celery" else installed_version(name),
    )
    write(project, {"requirements.txt": f"django\n{line}\n"})
    plan = edit(project, extras=["celery"])
    assert plan.steps[-1].startswith("Install celery")
    assert not plan.notes


def test_new_packages_go_into_the_base_file_and_listed_packages_keep_their_pins(project):
    directory = project / "requirements"
    production = "-r base.txt\nGunicorn==23.0\ndjango_storages[google]==1.14.6\n"
    write(directory, {"base.txt": "django\n", "production.txt": production})
    plan = edit(project, packages=["gunicorn", "whitenoise", "django-storages[s3]"])
    assert plan.deploy_file == "requirements/production.txt"
    assert (directory / "base.txt").read_text() == f"django\n{WHEEL}\nwhitenoise\n"
    assert (directory / "production.txt").read_text() == production.replace("google", "google,s3")


def test_only_pins_that_raftdjango_does_not_support_are_updated(project):
    write(project, {"requirements.txt": "django~=5.2\nrequests==2.28.0\nurllib3==2.2.*\n"})
    edit(project)
    expected = f"django~=5.2\nrequests=={version('requests')}\nurllib3==2.2.*\n{WHEEL}\n"
    assert (project / "requirements.txt").read_text() == expected


def test_project_without_requirements_gets_the_installed_versions(project):
    write(project.parent, {"requirements.txt": "another-project\n"})
    assert list(edit(project).edits) == [project / "requirements.txt"]
    lines = (project / "requirements.txt").read_text().lower().splitlines()
    assert f"django=={version('django')}" in lines
    assert [line for line in lines if "raftdjango" in line] == [WHEEL]


def test_compiled_file_is_edited_along_with_its_source(project):
    compiled = "# autogenerated by pip-compile\ndjango==5.2.1\n    # via -r requirements.in\n"
    write(project, {"requirements.in": "django\n", "requirements.txt": compiled})
    edit(project)
    assert (project / "requirements.in").read_text() == f"django\n{WHEEL}\n"
    assert (project / "requirements.txt").read_text() == f"{compiled}{WHEEL}\n"


@pytest.mark.parametrize(
    "template", ["{} \\\n    --hash=sha256:00 \\\n    --hash=sha256:11\n", "# autogenerated\n{}\n"]
)
def test_instructions_for_a_file_that_cannot_be_edited(project, template, monkeypatch, capsys):
    write(project, {"requirements.txt": template.format("django==5.2.1")})
    plan = edit(project, packages=["gunicorn"])
    assert not plan.edits
    assert not plan.steps
    command, *lines = [line.strip() for line in plan.manual_lines if line.startswith(" ")]
    assert command == f"python -m {main.__module__.removesuffix('.__main__')}"

    monkeypatch.chdir(project)
    monkeypatch.setattr("sys.argv", [command])
    main()
    main()
    assert capsys.readouterr().err.count("exists, and was kept") == 1
    write(project, {"requirements.txt": "".join(map(template.format, lines))})
    plan = edit(project, packages=["gunicorn"])
    assert (plan.manual_lines, plan.edits, plan.steps) == ([], {}, [])
    with zipfile.ZipFile(project / WHEEL) as wheel:
        assert {"raftcore/py.typed", "raftdjango/conf.py"} <= set(wheel.namelist())
        assert not [name for name in wheel.namelist() if name.endswith(".pyc")]


def test_instructions_for_poetry(project):
    write(project, {"poetry.lock": ""})
    write(project, {"pyproject.toml": "[tool.poetry.group.prod]\n[tool.poetry.group.dev]"})
    lines = edit(project).manual_lines
    # Without the range, Poetry 1.8 rejects the wheel if the project also supports Python 3.10.
    assert f"    poetry add '--python=>=3.11,<4' {WHEEL}" in lines
    assert "    poetry export --without-hashes -o requirements.txt --with=prod" in lines
    assert "Poetry 2 or newer, run only 'poetry lock'" in lines[-1]
    names = ["raftdjango", *(package.name for package in environment.dependencies("raftdjango"))]
    lock = "".join(f'[[package]]\nname = "{name}"\n' for name in names) + f'url = "{WHEEL}"'
    write(project, {"poetry.lock": lock, "requirements.txt": f"raftdjango @ file:///me/{WHEEL}"})
    assert edit(project).manual_lines[-2].strip() == WHEEL
    write(project, {"requirements.txt": WHEEL})
    assert not edit(project).manual_lines


def test_instructions_for_pipenv_keep_the_installed_versions(project):
    write(project, {"Pipfile.lock": "{}"})
    version = environment.installed_version("gunicorn")
    plan = edit(project, packages=["gunicorn", "not-installed"])
    assert f"    pipenv install {WHEEL} gunicorn=={version} not-installed" in plan.manual_lines


def test_nothing_is_installed_outside_a_virtual_environment(project, monkeypatch):
    monkeypatch.setattr(environment, "is_virtual", lambda: False)
    write(project, {"requirements.txt": "django\n"})
    plan = edit(project, packages=["not-installed"])
    assert plan.manual_lines[-1].strip() == "pip install django==5.2.1 not-installed"
    assert not plan.steps


def test_missing_include_is_named(project):
    write(project, {"requirements.txt": "-r requirements.txt\n-r gone.txt\n"})
    with pytest.raises(RequirementsError, match=r"gone\.txt"):
        edit(project)


@pytest.mark.parametrize(
    ("django", "beat", "is_vendored"),
    [
        ("6.0.9", None, False),
        ("6.1rc1", None, True),
        ("6.1.1", "2.9.0+raftdjango", True),
        ("6.1.1", "2.10.0", False),
    ],
)
def test_beat_is_vendored_only_if_it_excludes_django(monkeypatch, django, beat, is_vendored):
    monkeypatch.setattr(environment, "django_version", lambda: django)
    monkeypatch.setattr(environment, "installed_version", lambda name: beat)
    assert (wheels.BEAT in wheels.required(celery=True)) is is_vendored
    assert wheels.BEAT not in wheels.required(celery=False)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("requirements.txt", "Uvicorn[standard]=={}\n"),
        ("poetry.lock", '[[package]]\nname = "uvicorn"\nversion = "{}"\n'),
    ],
)
def test_an_outdated_pin_of_a_needed_package_is_rejected(project, file, text):
    write(project, {file: text.format("0.20.0")})
    edit(project, packages=["gunicorn"])
    with pytest.raises(RequirementsError, match=r"uvicorn==0\.20\.0.*'uvicorn>=0\.35'"):
        edit(project, packages=["uvicorn"])
    write(project, {file: text.format("0.35")})
    edit(project, packages=["uvicorn"])


def test_an_outdated_pin_that_may_work_is_kept(project, monkeypatch):
    pretend_installed(monkeypatch, "gunicorn", "21.2.0")
    write(project, {"requirements.txt": "gunicorn==21.2.0\n"})
    assert "gunicorn>=" not in str(edit(project, packages=["gunicorn"]).steps)


def test_an_outdated_package_without_a_pin_is_upgraded(project, monkeypatch):
    pretend_installed(monkeypatch, "uvicorn", "0.20.0")
    write(project, {"requirements.txt": "uvicorn\n"})
    assert "uvicorn>=0.35" in edit(project, packages=["uvicorn"]).actions[-1].description


@pytest.mark.parametrize("unused", ["uv.lock", "poetry.lock", "Pipfile.lock"])
def test_developer_chooses_between_lock_files(project, unused):
    write(project, {unused: "", "pdm.lock": ""})
    with pytest.raises(RequirementsError, match=f"several tools: .*{unused}"):
        edit(project)
    (project / unused).unlink()
    assert f"    pdm add {WHEEL}" in edit(project).manual_lines


def test_lock_file_that_lists_raftdjango_is_chosen(project):
    write(project, {"uv.lock": "", "pdm.lock": '[[package]]\nname = "raftdjango"\nversion = "0.6"'})
    assert f"    pdm add {WHEEL}" in edit(project).manual_lines
