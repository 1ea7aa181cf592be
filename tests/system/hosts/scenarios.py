"""Each scenario starts with empty hosts, and runs some of the modules in `steps` in order."""

from __future__ import annotations

from pathlib import Path

STEPS = Path(__file__).with_name("steps")
SCENARIOS = {
    # An ASGI project that visitors reach through one DNS record per machine.
    "dns": ["empty_machines", "prerequisites", "first_install", "https", "deploys", "dns_failures"],
    # A WSGI project behind HAProxy.
    "balancer": [
        "empty_machines",
        "first_install",
        "deploys",
        "balancer",
        "machines",
        "data_paths",
        "databases",
    ],
    # The same project behind HAProxy, installed by release 0.5, which had no proxy.
    "takeover": ["data_paths", "takeover", "databases"],
    # The same project behind HAProxy, installed by release 0.6 or later.
    "upgrade": ["data_paths", "upgrade", "databases"],
    # A project in the layout of cookiecutter-django, with a uv.lock and a newer Python.
    "migrations": [
        "cutovers",
        "small_servers",
        "interrupted_switches",
        "failed_cutovers",
        "interrupted_cutovers",
        "background_work",
        "daily_work",
    ],
    # The same project, which starts on one server and keeps its backups in a bucket.
    "growth": ["growth"],
    # The same project, which a new user operates with the `raftdjango` command.
    "commands": ["commands", "health", "lost_site"],
    # The manual's procedures, with the commands that its pages print.
    "procedures": ["repairs", "restores", "disasters", "rotation", "other_sites", "membership"],
}
BRIEF = "not (prerequisites.py or stopped_raftnode or broken_code or dns_failures.py)"
"""Selects the steps of the `dns` scenario that CI runs."""


def files(scenario: str) -> list[str]:
    return [str(STEPS / f"{name}.py") for name in SCENARIOS[scenario]]
