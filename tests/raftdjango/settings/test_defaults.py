"""All sites have the same defaults, whenever they were set up."""

import pytest
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import Settings
from raftdjango.hosting.deploy.config import validated_deploy_settings
from raftdjango.integration.checks.settings import check_deploy_settings, check_settings
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import parse_deploy
from tests.raftdjango.settings.projects import in_production, project

DEPLOY_OF_0_9 = {
    "CADDY": "pinned",
    "ACCESS_LOG": True,
    "MAX_UPLOAD_MB": 25,
    "PAUSE_WORKERS": True,
    "WORKERS": "auto",
    "CELERY_CONCURRENCY": "auto",
}
REMOVED_SWITCHES = ["PAUSE_SKIPPED", "SITE_CHECKS", "STRICT_FILES", "STRICT_SETTINGS"]


def test_the_argument_that_init_used_to_write_changes_nothing():
    with_argument = in_production(project(), defaults="0.9")
    assert with_argument["RAFTDJANGO"] == in_production(project())["RAFTDJANGO"]


@pytest.mark.parametrize("defaults", ["0.6", "0.7", 0.9, None])
def test_other_defaults_are_an_error_that_names_the_step(defaults):
    with pytest.raises(ImproperlyConfigured, match=r"Remove the argument.*changelog"):
        in_production(project(), defaults=defaults)


def test_a_bare_setup_has_the_same_defaults_but_deletes_no_sessions():
    for options in ({}, in_production(project())["RAFTDJANGO"]):
        deploy = parse_deploy(options)
        assert {key: getattr(deploy, key.lower()) for key in DEPLOY_OF_0_9} == DEPLOY_OF_0_9
    assert Settings().keep_lock
    assert not Settings().clear_sessions


def test_production_deletes_expired_sessions_unless_the_project_keeps_them():
    assert in_production(project())["RAFTDJANGO"]["CLEAR_SESSIONS"]
    own = project(RAFTDJANGO={"CLEAR_SESSIONS": False})
    assert not in_production(own)["RAFTDJANGO"]["CLEAR_SESSIONS"]


@pytest.mark.parametrize(("container", "maximum"), [(True, 2), (False, 16)])
def test_a_site_in_containers_stays_small(container, maximum):
    machines = {"machines": None} if container else {}
    settings = in_production(project(), container=container, **machines)
    assert parse_deploy(settings["RAFTDJANGO"]).max_auto_workers == maximum


@pytest.mark.parametrize(
    "options",
    [
        {"LOCK_YIELD_MS": 200},
        {"MAINTENANCE": False},
        *({"DEPLOY": {key: True}} for key in REMOVED_SWITCHES),
    ],
)
def test_a_removed_key_is_an_error_that_points_to_the_changelog(settings, options):
    settings.RAFTDJANGO = options
    [message] = [*check_settings(), *check_deploy_settings()]
    assert message.id == "raftdjango.E002"
    assert "has been removed" in message.msg
    assert "changelog" in message.hint


@pytest.mark.parametrize("key", REMOVED_SWITCHES)
def test_a_deploy_rejects_a_removed_key(settings, key):
    settings.RAFTDJANGO = {"DEPLOY": {key: False}}
    with pytest.raises(OperationAborted, match=f"{key}.*removed.*changelog"):
        validated_deploy_settings()
