"""Each scenario starts with empty hosts, and runs some of the tests in `steps` in order."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

STEPS = Path(__file__).with_name("steps")

CLUSTER_PAGE = "first_install.py::test_first_install_serves_the_cluster_page_and_its_static_files"
OPEN_PORTS = (
    "first_install.py::test_first_install_exposes_neither_the_application_nor_the_admin_endpoint"
)
CUTOVER = "deploys.py::test_migration_and_stylesheet_are_deployed_from_a_second_laptop"
BROKEN_PAGE = "deploys.py::test_broken_page_is_rejected_before_any_machine_switches"
BROKEN_CODE = "deploys.py::test_broken_code_is_rolled_back_on_the_first_machine"
DISCARDED_COMMITS = (
    "discarded_commits.py::test_site_whose_nodes_cannot_start_is_recovered_and_upgraded"
)
REPEATED = {
    CLUSTER_PAGE: "The login's CSRF check depends on the scheme that a load balancer forwards.",
    OPEN_PORTS: "The proxy listens on other ports behind a load balancer.",
    CUTOVER: "A load balancer must not drop a machine while requests are held.",
    BROKEN_PAGE: "gunicorn and uvicorn inherit their socket in different ways.",
    BROKEN_CODE: "gunicorn and uvicorn fail in different ways.",
    DISCARDED_COMMITS: "A raftnode without peers exits instead of waiting for a snapshot.",
}
"""The reason for each step that belongs to more than one scenario."""

SCENARIOS = {
    # An ASGI project that visitors reach through one DNS record per machine.
    "dns": [
        "empty_machines.py",
        "prerequisites.py",
        "first_install.py",
        "https.py",
        "deploys.py",
        "dns_failures.py",
    ],
    # A WSGI project behind HAProxy.
    "balancer": [
        CLUSTER_PAGE,
        OPEN_PORTS,
        CUTOVER,
        BROKEN_PAGE,
        BROKEN_CODE,
        "balancer.py",
        "machines.py",
        "data_paths.py",
        "databases.py",
    ],
    # A project in the layout of cookiecutter-django, with a uv.lock and a newer Python.
    "migrations": [
        "cutovers.py",
        "small_servers.py",
        "interrupted_switches.py",
        "failed_cutovers.py",
        "interrupted_cutovers.py",
        "background_work.py",
        "daily_work.py",
    ],
    # The same project, which starts on one server and keeps its backups in a bucket.
    "growth": ["growth.py"],
    # The same project, which a new user operates with the `raftdjango` command.
    "commands": ["commands.py", "operating.py", "health.py", "lost_site.py"],
    # The manual's procedures, with the commands that its pages print.
    "procedures": [
        "repairs.py",
        "restores.py",
        "disasters.py",
        "rotation.py",
        "other_sites.py",
        "membership.py",
    ],
    # The project of `balancer`, installed by the oldest supported release.
    "upgrade": ["upgrade.py", DISCARDED_COMMITS],
    # The same site on one server.
    "single": [DISCARDED_COMMITS],
    # The project of `migrations`, set up by the oldest supported release's `init`.
    "round-trip": ["round_trip.py"],
    # The project of `balancer`, installed by release 0.5, which had no proxy.
    "takeover": ["takeover.py"],
}
"""The files and the individual steps of each scenario."""

BRIEF = "brief"
BRIEF_STEPS = [
    "empty_machines.py",
    "first_install.py",
    "https.py::test_each_machine_has_its_own_certificate",
    "https.py::test_plain_http_is_redirected_despite_a_forged_scheme",
    "https.py::test_pages_and_websockets_get_the_real_address_and_scheme",
    "https.py::test_upload_to_each_machine_is_served_by_another",
    "deploys.py::test_repeated_deploy_restarts_nothing",
    "deploys.py::test_status_finds_no_problem_with_the_generated_units",
    CUTOVER,
    "deploys.py::test_reboot_of_the_leader",
]
"""The steps of `dns` that CI runs."""


def select(scenario: str, steps: Collection[str]) -> list[str]:
    """Return the steps that belong to a scenario, in its order. A step is `FILE::TEST`."""
    entries = BRIEF_STEPS if scenario == BRIEF else SCENARIOS[scenario]
    return [step for entry in entries for step in steps if _is_named_by(entry, step)]


def _is_named_by(entry: str, step: str) -> bool:
    return step == entry or step.startswith((f"{entry}::", f"{entry}["))
