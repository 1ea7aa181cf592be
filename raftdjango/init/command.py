"""The command line of `raftdjango init`."""

from __future__ import annotations

import re
import shlex
import sys
from argparse import ArgumentParser, ArgumentTypeError, BooleanOptionalAction, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.dialog import Dialog, say, wrap
from raftdjango.init.errors import InitError
from raftdjango.init.execution import Execution
from raftdjango.init.kubernetes import image_reference
from raftdjango.init.plan import make_plan
from raftdjango.init.project import Project
from raftdjango.init.requirements import RequirementsError
from raftdjango.init.survey import survey_project
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.site_record import PRODUCTION, read_sites
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

if TYPE_CHECKING:
    from raftdjango.init.errors import Obstacles
    from raftdjango.init.image import Image
    from raftdjango.init.plan import Plan
    from raftdjango.init.survey import Survey
    from raftdjango.settings.leftovers.findings import Finding

SWITCHES = {
    "--cache": "Keeps the default cache in the cluster.",
    "--uploads": "Keeps uploaded files in the cluster, and imports the existing files.",
    "--celery": "Uses the cluster as Celery's broker, result backend and scheduler.",
    "--channels": "Uses the cluster as the channel layer.",
    "--atomic-requests": "Runs each view in a transaction on the default database.",
    "--migrate": "Also applies the project's own pending migrations.",
    "--production": "Configures production. Each production option implies this.",
}
FLAGS = {
    "--yes": "Accepts the default answers and applies the plan without confirmation.",
    "--dry-run": "Shows the plan and changes nothing.",
    "--broker-is-empty": "Confirms that Celery's current broker has no unfinished tasks.",
    "--accept-changed-values": "Copies a database even if SQLite changes some of its values.",
}

ASSUMED_VALUES = {
    "--name": "site",
    "--domain": "example.com",
    "--machines": "10.0.0.1",
    "--balancer": "10.0.0.9",  # With a load balancer, any domain is valid.
}
"""Answers that cause no error of their own. Every other value is assumed to be "none"."""


def add_arguments(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--settings",
        type=_module_name,
        metavar="MODULE",
        help="The development settings. Defaults to the module that manage.py uses.",
    )
    for flag, text in FLAGS.items():
        parser.add_argument(flag, action="store_true", help=text)
    for flag, text in SWITCHES.items():
        parser.add_argument(flag, action=BooleanOptionalAction, help=text)
    public = parser.add_mutually_exclusive_group()
    public.add_argument(
        "--public-uploads",
        nargs="+",
        action="extend",
        metavar="PREFIX",
        help="The upload directories that anyone may read.",
    )
    public.add_argument(
        "--no-public-uploads",
        dest="public_uploads",
        action="store_const",
        const=[],
        help="Keeps all uploads private.",
    )
    parser.add_argument(
        "--database-file",
        type=Path,
        metavar="PATH",
        help="The SQLite file that replaces a database server. Defaults to db.sqlite3.",
    )
    _add_production_options(parser)


def _add_production_options(parser: ArgumentParser) -> None:
    add = parser.add_argument_group("production options").add_argument
    add("--name", help="The name of the site's services and directories on the machines.")
    add("--domain", help="The site's domain.")
    add(
        "--container",
        action=BooleanOptionalAction,
        help="Runs the site in containers, and writes a Dockerfile and a Compose file.",
    )
    add("--kubernetes", action="store_true", help="Also writes a manifest for Kubernetes.")
    add("--image", type=image_reference, help="The manifest's image. Implies --kubernetes.")
    add("--machines", nargs="+", metavar="[ID=]ADDRESS", help="The machines, usually one or three.")
    add(
        "--balancer",
        nargs="+",
        metavar="ADDRESS",
        help="The addresses or networks of a load balancer that terminates TLS, or 'none'.",
    )
    add("--backups", metavar="LOCATION", help="A directory, the URL of a bucket, or 'none'.")
    add("--alerts", nargs="+", metavar="EMAIL", help="The recipients of alerts, or 'none'.")
    add("--mail", metavar="URL", help="The mail server, as smtp://USER@HOST:PORT, or 'none'.")
    add("--ssh-user", metavar="USER", help="The user that the deploy logs in as, or 'none'.")
    add(
        "--production-settings",
        type=_module_name,
        metavar="MODULE",
        help="The production settings. The module is created if it does not exist.",
    )


def _module_name(text: str) -> str:
    if text.endswith(".py") or not re.fullmatch(r"\w+(\.\w+)*", text):
        raise ArgumentTypeError(f"{text!r} is not a module name such as mysite.settings.")
    return text


def run(options: Namespace) -> int:
    """Run the command and return its exit status."""
    try:
        _run(options)
    except InitError as error:
        sys.stderr.write(f"\n{error}\n")
        return 1
    except KeyboardInterrupt:
        sys.stderr.write("\ninit was interrupted. Run the same command to continue.\n")
        return 130
    return 0


def _run(options: Namespace) -> None:
    if not IS_UNIX:
        raise InitError(f"This operating system is not supported. {UNIX_REQUIRED}")
    options.kubernetes |= options.image is not None
    dialog = Dialog(accepts_defaults=options.yes)
    try:
        say("Inspecting the project.")
        survey = survey_project(
            Project.find(Path.cwd()), options.settings, options.production_settings
        )
        plan = make_rehearsed_plan(survey, options, dialog)
        execution = Execution(plan)
        _show(plan, execution, dialog.notes)
        if options.dry_run:
            say("This was a dry run. Nothing was changed.")
            return
        if execution.steps and not dialog.confirm("Apply this plan?", "--yes", default=True):
            raise InitError("The plan was not confirmed.")
    except (InitError, RequirementsError, OperationAborted, UsageError, OSError) as error:
        raise InitError(f"{error}\n\nNothing was changed.") from None
    execution.run()
    if execution.steps:
        _show_next_steps(plan, options.settings)
        if options.kubernetes:
            say("To run the site on Kubernetes, see:\n    raftdjango help guides/kubernetes")


def _show(plan: Plan, execution: Execution, notes: list[str]) -> None:
    for edit in plan.edits:
        say(f"\n{edit.diff(plan.survey.project.relative(edit.path))}")
    say("\nPlan:" if execution.steps else "The project is already set up.")
    for number, step in enumerate(execution.steps, 1):
        say(wrap(step.description, f"  {number}. "))
        for detail in step.details:
            say(wrap(detail, "     "))
    if notes:
        say("\nNotes:")
    for note in notes:
        say(wrap(note, "  * "))
    say()


def _show_next_steps(plan: Plan, selected_settings: str | None) -> None:
    say("\nThe project is set up. Run your tests, and commit the changes.")
    if plan.production_module:
        if plan.image:
            _show_first_start(plan, plan.image)
        else:
            _show_first_deploy(plan, selected_settings)
        _show_leftovers(plan.survey.project, plan.production_module)
    elif not plan.survey.is_set_up:
        say("To configure production later, run init again with --production.")


def _show_leftovers(project: Project, module: str) -> None:
    findings: list[Finding] = project.call("leftovers:find", module)
    if findings:
        say(
            "\nBefore you deploy, fix the following. The deploy repeats this check on the machines,"
        )
        say("which have neither your environment variables nor the files that Git ignores.")
    for finding in findings:
        advice, _, code = finding.advice.partition("\n")
        say(wrap(f"{finding.message} {advice}", "  * "))
        if code:
            say(f"    {code}")


def _show_first_start(plan: Plan, image: Image) -> None:
    relative = plan.survey.project.relative
    if lines := image.own_dockerfile_lines():
        say("\n".join([f"\nEdit {relative(image.dockerfile)}.", *lines]))
    say("To try three nodes on this computer, run:")
    say(f"    docker compose --file {shlex.quote(relative(image.compose_file))} up --build")
    say("To run the site in production and import your data, see:")
    say("    raftdjango help guides/containers")


def _backup_command(plan: Plan, directory: str, selected_settings: str | None) -> str:
    if not plan.survey.project.manage_py:
        module = plan.survey.settings.module
        return f"python -m raftdjango raftctl backup {directory} --all --settings {module}"
    # --local uses the settings of manage.py, and cannot be combined with --settings.
    prefix = f"DJANGO_SETTINGS_MODULE={selected_settings} " if selected_settings else ""
    return f"{prefix}raftdjango backup {directory} --local"


def _show_first_deploy(plan: Plan, selected_settings: str | None) -> None:
    project = plan.survey.project
    is_default = read_sites(project.working_directory).get(PRODUCTION) == plan.production_module
    options = "" if is_default else f" --site {plan.production_module}"
    if plan.deploy_options:
        options += f" {plan.deploy_options}"
    if plan.survey.site.has_tables or plan.features.upload_directory:
        # The backup contains all the data, so it must stay out of the repository.
        backup = shlex.quote(str(Path.home() / f"{project.name}-data"))
        say("Then deploy it with the data that is on this computer:")
        say(f"    {_backup_command(plan, backup, selected_settings)}")
        say(f"    raftdjango import {backup}{options}")
        say("To deploy it without that data, run this command instead:")
    else:
        say("Then deploy it:")
    say(f"    raftdjango deploy{options}")


class _AssumedAnswers(Dialog):
    is_rehearsal = True

    def __init__(self, user: Dialog, *, declines: bool) -> None:
        """`declines` answers "no" wherever the user could, instead of taking the default."""
        super().__init__(accepts_defaults=user.accepts_defaults)
        self.choices = user.choices
        self._declines = declines

    def show(self, text: str) -> None:
        pass

    def confirm(self, question: str, flags: str, *, default: bool | None) -> bool:
        if default is None or flags == "--yes":
            return True  # This question asks for consent, without which there is no plan.
        return self.choices.get(flags, default and not self._declines)

    def ask(self, question: str, flags: str, *, default: str | None = None) -> str:
        if self.accepts_defaults and default is not None:
            return default
        return ASSUMED_VALUES.get(flags, "none")


def make_rehearsed_plan(survey: Survey, options: Namespace, dialog: Dialog) -> Plan:
    """Make the plan, but ask no question if the project would be rejected anyway.

    Just before its first question, `init` makes a whole plan with assumed answers, and discards it.
    So every check that planning makes also runs here, and there is no second list of checks to
    maintain. A run that needs no questions has no rehearsal.
    """
    dialog.rehearse = lambda: _rehearse(survey, options, dialog)
    plan = make_plan(survey, options, dialog)
    dialog.rehearse = None
    return plan


def _rehearse(survey: Survey, options: Namespace, dialog: Dialog) -> None:
    def find_obstacles(*, declines: bool) -> Obstacles:
        assumed = _AssumedAnswers(dialog, declines=declines)
        try:
            make_plan(survey, options, assumed)
        except InitError:
            if not assumed.obstacles.reasons:
                raise
        return assumed.obstacles

    obstacles = find_obstacles(declines=False)
    if not obstacles.reasons:
        return
    if dialog.accepts_defaults or dialog.obstacles.reasons or find_obstacles(declines=True).reasons:
        obstacles.raise_if_any()
    say(
        f"\nWith the default answers, init will stop:\n\n{obstacles.describe()}\n\n"
        "Press Ctrl+C to fix that first, or continue and decline the features that it concerns."
    )
