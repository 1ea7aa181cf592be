"""Which of the platforms' variables make a container a preview."""

import pytest

from raftdjango.hosting.container.machine import describe_preview


def variables(text):
    return dict(item.split("=") for item in text.split())


@pytest.mark.parametrize(
    "text",
    [
        "IS_PULL_REQUEST=true",
        "RAILWAY_ENVIRONMENT_NAME=pr-12",
        "RAILWAY_ENVIRONMENT_NAME=shop-pr-12",
        "RAILWAY_ENVIRONMENT_NAME=staging",
        "RAILWAY_ENVIRONMENT_NAME=production-copy",
        "RAILWAY_ENVIRONMENT=demo",
        "KAMAL_DESTINATION=staging",
        "PLATFORM_ENVIRONMENT_TYPE=development",
        'COOLIFY_BRANCH="pull/7/head"',
        "COOLIFY_CONTAINER_NAME=k4og4swwww8w8ckw-pr-7 COOLIFY_BRANCH=main",
        "DOKPLOY_DEPLOY_URL=preview-shop-abc123.example.com",
        "FLY_APP_NAME=pr-7-acme-shop",
        "FLY_APP_NAME=shop-pr-7",
        "HEROKU_PR_NUMBER=7",
        "PULLPREVIEW_URL=https://pr-7.example.com",
        # A preview inherits the variable with which production has identified itself.
        "RAILWAY_ENVIRONMENT_NAME=pr-12 RAFTDJANGO_ENVIRONMENT=europe",
        "RAILWAY_ENVIRONMENT_NAME=main RAFTDJANGO_ENVIRONMENT=europe",
        "IS_PULL_REQUEST=true RAFTDJANGO_ENVIRONMENT=true",
    ],
)
def test_the_reason_for_a_preview_names_the_platforms_variable(text):
    assert f"because {text.partition('=')[0]} is " in describe_preview(variables(text))


@pytest.mark.parametrize(
    "text",
    [
        "",
        "IS_PULL_REQUEST=false",
        "RAILWAY_ENVIRONMENT_NAME=production RAILWAY_ENVIRONMENT=production",
        "RAILWAY_ENVIRONMENT_NAME=Prod",
        "RAILWAY_ENVIRONMENT_NAME=production RAFTDJANGO_ENVIRONMENT=",
        "KAMAL_DESTINATION=",
        "PLATFORM_ENVIRONMENT_TYPE=production",
        'COOLIFY_BRANCH="main" COOLIFY_CONTAINER_NAME=k4og4swwww8w8ckw-224012609577',
        "FLY_APP_NAME=gdpr-2030",
        "RAFTDJANGO_ENVIRONMENT=europe",
    ],
)
def test_production_is_not_a_preview(text):
    assert describe_preview(variables(text)) is None


def test_an_environment_with_another_name_can_declare_that_it_owns_the_bucket():
    environment = {"KAMAL_DESTINATION": "europe"}
    assert "set RAFTDJANGO_ENVIRONMENT to that name" in describe_preview(environment)
    assert describe_preview(environment | {"RAFTDJANGO_ENVIRONMENT": "europe"}) is None
