"""The commands that `init` gives to Poetry. The files imitate those that Poetry 2.5 writes."""

import sys

import pytest

from raftdjango.init.requirements import environment, plan_requirements, wheels, with_poetry

WHEEL = wheels.RAFTDJANGO.path
ADD = ["add", "--lock", "--python=>=3.11,<4"]


def entry(name, version, rest="", group="main"):
    return f'[[package]]\nname = "{name}"\nversion = "{version}"\ngroups = ["{group}"]\n{rest}\n'


COMPLETE = entry(
    "raftdjango",
    wheels.RAFTDJANGO.version,
    f'source.url = "{WHEEL.removeprefix("./")}"\nextras.channels = ["channels (>=4.3,<5)"]',
)


@pytest.fixture
def commands(project, monkeypatch):
    commands = []
    monkeypatch.setattr(environment, "run", lambda command, _: commands.append(command[1:-1]))
    monkeypatch.setattr(environment, "is_installed", lambda requirement: True)
    monkeypatch.setattr(with_poetry.shutil, "which", lambda name: name)
    (project / "vendor").mkdir()
    (project / WHEEL).touch()
    (project / "pyproject.toml").touch()
    return commands


def set_up(project, lock, packages=(), extras=()):
    (project / "poetry.lock").write_text(lock)
    plan = plan_requirements(project, extras=set(extras), packages=set(packages), production=True)
    plan.finish(print)
    return plan


def test_packages_are_added_and_the_lock_file_is_deployed(project, commands):
    plan = set_up(project, entry("django", "5.2.1"), ["server"])
    assert (plan.manual_lines, plan.deploy_file) == ([], "poetry.lock")
    assert commands == [
        [*ADD, WHEEL, "server"],
        ["install", "--no-root"],
    ]


def test_package_in_the_production_group_is_not_added_again(project, commands):
    set_up(project, COMPLETE + entry("server", "1", group="production"), ["server"])
    assert not commands


@pytest.mark.parametrize(
    ("locked", "wanted", "added"),
    [
        (entry("server", "1", group="dev"), "server", "server==1"),
        (entry("server", "1"), "server>=2", "server>=2"),
        (
            entry("server", "1", 'dependencies.X = "*"\nextras = {a = ["x (>1)"], b = ["y"]}'),
            "server[b]",
            "server[a,b]==1",
        ),
    ],
)
def test_locked_package_keeps_its_extras_and_version(project, commands, locked, wanted, added):
    set_up(project, COMPLETE + locked, [wanted])
    assert commands[0] == [*ADD, added]


def test_new_feature_adds_its_extra(project, commands):
    set_up(project, COMPLETE, extras=["channels"])
    assert commands[0] == [*ADD, f"{WHEEL}[channels]"]


def test_absolute_path_is_made_relative_for_other_checkouts(project, commands):
    template = '[project]\ndependencies = ["raftdjango @ {}", "own @ file:///vendor/own-1.whl"]'
    (project / "pyproject.toml").write_text(template.format((project / WHEEL).as_uri()))
    set_up(project, COMPLETE)
    assert (project / "pyproject.toml").read_text() == template.format(WHEEL)
    assert commands == [["lock"]]


def test_locked_django_must_be_the_running_django(project, commands):
    assert "poetry add django@~5.2.1" in set_up(project, entry("django", "4.2")).manual_lines[0]
    assert not commands
    assert not set_up(project, entry("django", "5.2.1")).manual_lines


def test_poetry_is_given_the_running_environment_even_if_it_is_not_activated(tmp_path, monkeypatch):
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    monkeypatch.setattr(environment, "is_virtual", lambda: True)
    assert environment.run(["printenv", "VIRTUAL_ENV"], tmp_path) == f"{sys.prefix}\n"
