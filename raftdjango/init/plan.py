"""Builds the complete plan for a project. Nothing in this module changes the project."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.init.clone import CloneCheck
from raftdjango.init.database import plan_database
from raftdjango.init.docker import DockerFiles
from raftdjango.init.dockerignore import Needs
from raftdjango.init.engine import confirm_replacement
from raftdjango.init.errors import InitError, Obstacles
from raftdjango.init.features import choose_features, find_original_uploads
from raftdjango.init.gitignore import GitignoreEditor
from raftdjango.init.image import Image
from raftdjango.init.kubernetes import plan_manifest
from raftdjango.init.local_data import LocalData
from raftdjango.init.production import choose_production
from raftdjango.init.repository import Repository, is_tracked
from raftdjango.init.requirements import RequirementsPlan, plan_requirements
from raftdjango.init.requirements.drivers import (
    describe_compiled_drivers,
    describe_compiled_servers,
)
from raftdjango.init.settings_edits import SettingsEditor
from raftdjango.init.switches import describe_switch
from raftdjango.init.text import Edit, read_if_exists
from raftdjango.ops.packages.requirements_files import RequirementsFile
from raftdjango.ops.site_record import FILE_NAME, PRODUCTION, read_sites, site_lines

if TYPE_CHECKING:
    from argparse import Namespace

    from raftdjango.init.database import DatabasePlan
    from raftdjango.init.dialog import Dialog
    from raftdjango.init.features import Features
    from raftdjango.init.info import SettingsInfo
    from raftdjango.init.production import Production
    from raftdjango.init.survey import Survey

EXTRAS = {"celery", "channels"}
"""The features that need the extra of the same name."""
WINDOWS_NOTE = (
    "Colleagues who use Windows will need WSL 2 or a container to run the site, although the "
    "check, test and makemigrations commands still work on Windows itself."
)

STAGING_WORDS = frozenset({"staging", "stage", "preprod", "preview", "qa", "uat", "dev", "demo"})
"""The words in the name of a settings module that keep it from becoming the default site."""


@dataclass(frozen=True)
class Plan:
    """Everything that one run will do."""

    survey: Survey
    features: Features
    database: DatabasePlan
    settings: SettingsEditor
    production_module: str | None
    requirements: RequirementsPlan
    other_edits: list[Edit]
    """The edits to the requirements, the ignore files and `raftdjango.toml`."""
    production: Production | None
    image: Image | None = None

    @property
    def deploy_options(self) -> str:
        return self.production.deploy_options if self.production else ""

    @property
    def uses_containers(self) -> bool:
        return self.production is not None and self.production.is_container

    @property
    def container_settings(self) -> list[SettingsInfo]:
        """The settings of each site in containers, including those from an earlier run."""
        modules = [self.settings.production, *(item.info for item in self.survey.modules.others)]
        return [settings for settings in modules if settings and settings.is_container]

    @property
    def edits(self) -> list[Edit]:
        return [*self.settings.edits.values(), *self.other_edits]

    @property
    def deploy_file(self) -> Path:
        return (self.survey.project.working_directory / self.requirements.deploy_file).resolve()


def make_plan(survey: Survey, options: Namespace, dialog: Dialog) -> Plan:
    """Ask the remaining questions, and return a plan whose settings are known to load.

    Planning continues after an obstacle wherever it can, so that one error lists all of them.
    """
    obstacles = dialog.obstacles
    if survey.switch:
        obstacles.add(describe_switch(survey.switch, survey.project, survey.modules))
        with obstacles.collect():
            survey = survey.without_switch or survey
    confirm_replacement(survey.settings, dialog)
    features = choose_features(survey, options, dialog)
    database = plan_database(survey, features, options, dialog)
    editor = SettingsEditor(survey, features, database.path)
    can_edit = not survey.switch and _add_features(editor, survey, dialog)
    if can_edit and dialog.is_rehearsal:
        _run_system_checks(survey, features, database, obstacles)
    production = choose_production(survey, options, dialog)
    if production and can_edit:
        dialog.notes += production.notes()
        with obstacles.collect():
            editor.add_production(production, options.production_settings)
    plan = _plan_requirements_and_record(survey, features, database, editor, production, obstacles)
    if can_edit:
        plan = _add_other_files(plan, options, dialog, is_complete=plan.production is production)
    obstacles.raise_if_any()
    return _add_notes(plan, dialog)


def _add_features(editor: SettingsEditor, survey: Survey, dialog: Dialog) -> bool:
    """Return whether the development settings can be edited."""
    earlier_count = len(dialog.obstacles.reasons)
    is_edited = False
    with dialog.obstacles.collect():
        editor.add_features(dialog.obstacles)
        is_edited = True
    # Lines that don't load are not shown, because an invalid argument may contain a password.
    is_shown = is_edited or survey.modules.skipped_bases()
    if is_shown and len(dialog.obstacles.reasons) > earlier_count:
        dialog.obstacles.postscript = editor.describe_edits()
    return is_edited


def _run_system_checks(
    survey: Survey, features: Features, database: DatabasePlan, obstacles: Obstacles
) -> None:
    """Find the errors at which the execution would stop. The extras are not installed yet."""
    editor = SettingsEditor(survey, replace(features, names=features.names - EXTRAS), database.path)
    try:
        editor.add_features(Obstacles())
        if survey.settings.module in editor.edits and not EXTRAS & survey.settings.features:
            survey.project.call("steps:reject_check_errors", survey.settings.module, editor.edits)
    except InitError as error:
        obstacles.add(
            f"'manage.py check' would fail with the new settings:\n{error}\n"
            "Fix that error, and run init again."
        )


def _plan_requirements_and_record(
    survey: Survey,
    features: Features,
    database: DatabasePlan,
    editor: SettingsEditor,
    production: Production | None,
    obstacles: Obstacles,
) -> Plan:
    """Return the first version of the plan. It omits any part that has met an obstacle."""
    module = editor.production.module if editor.production else None
    requirements = RequirementsPlan("requirements.txt")
    with obstacles.collect():
        requirements = _plan_requirements(survey, features, editor, production)
    edits = [Edit(path, read_if_exists(path), new) for path, new in requirements.edits.items()]
    with obstacles.collect():
        edits += _record_site(survey, module)
    configured = production if module else None
    return Plan(survey, features, database, editor, module, requirements, edits, configured)


def _add_other_files(plan: Plan, options: Namespace, dialog: Dialog, *, is_complete: bool) -> Plan:
    """`is_complete` is false if the production settings have met an obstacle."""
    if is_complete:
        with dialog.obstacles.collect():
            plan = _add_manifest(plan, options, dialog.notes)
    with dialog.obstacles.collect():
        plan = _prepare_for_clones(plan, dialog.notes)
    _find_unwritable_files(plan, dialog)
    return plan


def _add_notes(plan: Plan, dialog: Dialog) -> Plan:
    dialog.notes += plan.requirements.notes + plan.settings.notes + _notes_about_other_data(plan)
    dialog.notes += _notes_about_packages(plan)
    if not plan.survey.is_set_up:
        dialog.notes.append(WINDOWS_NOTE)
    return plan


def _plan_requirements(
    survey: Survey, features: Features, editor: SettingsEditor, production: Production | None
) -> RequirementsPlan:
    packages: set[str] = set()
    if production:
        uses_asgi = (editor.production or survey.settings).uses_asgi
        packages = production.packages | ({"uvicorn", "websockets"} if uses_asgi else {"gunicorn"})
    requirements = plan_requirements(
        survey.project.working_directory,
        extras=EXTRAS & editor.development.features,
        packages=packages,
        production=bool(production) or _changes_deployed_extras(survey, features),
    )
    if requirements.manual_lines:
        raise InitError("\n".join([*requirements.manual_lines, "Then run init again."]))
    if editor.production and requirements.deploy_file != "requirements.txt":
        editor.set_requirements_file(editor.production.module, requirements.deploy_file)
    return requirements


def _add_manifest(plan: Plan, options: Namespace, notes: list[str]) -> Plan:
    if not options.kubernetes:
        return plan
    selected = plan.production_module or options.production_settings
    sites = {site.module: site for site in plan.container_settings}
    candidates = [site for module, site in sites.items() if selected in {None, module}]
    edits = plan_manifest(candidates, plan.survey.project.working_directory, options.image, notes)
    return replace(plan, other_edits=[*plan.other_edits, *edits])


def _find_local_data(plan: Plan) -> LocalData:
    uploads = plan.features.upload_directory
    if uploads is None and plan.uses_containers:
        # The image's ignore file may not have existed when the uploads were imported.
        uploads = find_original_uploads(plan.survey)
    return LocalData.of(plan.settings.development, uploads)


def _prepare_for_clones(plan: Plan, notes: list[str]) -> Plan:
    """Add the edits to the ignore files, and check that a clone would have all that it needs."""
    project = plan.survey.project
    wheels = plan.requirements.wheels
    # The requirements and their wheels may be in a parent directory of manage.py.
    outermost = min([project.root, *(wheel.parents[1] for wheel in wheels)])
    repository = Repository.find(project.root, default=outermost)
    data = _find_local_data(plan)
    docker = DockerFiles(project, repository, for_production=bool(plan.container_settings))
    check = CloneCheck(project, repository, plan.settings.edits, data.databases)
    image = _plan_image(plan, docker, check, outermost, notes)
    edits = [*plan.other_edits, *(image.edits() if image else ())]
    if image and not image.own_dockerfiles:
        docker.new_context = outermost
    edits += docker.edits(data, wheels)
    if image or not plan.survey.is_set_up:
        notes += docker.notes()

    gitignore = GitignoreEditor(repository)
    gitignore.ignore(data, project.root)
    new_files = {edit.path for edit in edits if edit.old is None}
    # A new requirements file may contain the URL of a private repository, with its password.
    gitignore.keep_files(sorted(new_files - plan.requirements.edits.keys()))
    requirements = [*plan.requirements.edits, *gitignore.keep_wheels(wheels)]

    if plan.settings.production:
        notes += check.check_production(plan.settings.production, [plan.deploy_file, *requirements])
    notes += check.check_development(requirements)
    plan = replace(plan, other_edits=[*edits, *gitignore.finish()], image=image)
    return _exclude_ignored_files(plan, docker, repository, notes)


def _exclude_ignored_files(
    plan: Plan, docker: DockerFiles, repository: Repository, notes: list[str]
) -> Plan:
    if not plan.container_settings:
        return plan
    project = plan.survey.project
    used = []
    try:
        used += project.call(
            "site:list_used_files", plan.survey.settings.module, root=repository.root
        )
        for settings in plan.container_settings:
            used += project.call("site:list_named_output", settings.module, plan.settings.edits)
    except InitError as error:
        notes.append(f"init could not find out which built files the image needs. {error}")
    names = [name for settings in plan.container_settings for name in settings.includes]
    included = [Path(os.path.normpath(project.working_directory / name)) for name in names]
    needs = Needs(included, [*plan.requirements.wheels, plan.deploy_file], used)
    edits = {edit.path: edit for edit in plan.other_edits}
    notes += docker.exclude_ignored_files(edits, needs)
    return replace(plan, other_edits=list(edits.values()))


def _plan_image(
    plan: Plan, docker: DockerFiles, check: CloneCheck, context: Path, notes: list[str]
) -> Image | None:
    if not plan.uses_containers:
        return None
    settings = plan.settings.production
    assert settings is not None
    try:
        variables = check.required_variables(settings, docker.kept_env_files)
    except InitError as error:
        variables = settings.missing_variables
        notes.append(
            "init could not find out which environment variables the image requires, because "
            f"{settings.module} does not load in a fresh clone without your variables. Add any "
            f"missing variables to the Dockerfile and the Compose file. The error was: {error}"
        )
    content = plan.requirements.edits.get(plan.deploy_file) or read_if_exists(plan.deploy_file)
    return Image(
        settings=settings,
        required_variables=variables,
        project_directory=plan.survey.project.working_directory,
        requirements=plan.deploy_file,
        requirements_text=RequirementsFile(plan.deploy_file, content or b"").text,
        context=context,
        build_commands=plan.settings.build_commands,
        own_dockerfiles=docker.dockerfiles,
    )


def _notes_about_packages(plan: Plan) -> list[str]:
    production = plan.settings.production
    notes = list(describe_compiled_servers(plan.deploy_file)) if production else []
    had_server = plan.survey.settings.database.path is None
    databases = (production or plan.settings.development).databases.values()
    if (had_server or production) and all(store.path for store in databases):
        notes += describe_compiled_drivers(plan.deploy_file)
    return notes


def _record_site(survey: Survey, module: str | None) -> list[Edit]:
    """Make the project's first site its default. A later site is usually for staging."""
    directory = survey.project.working_directory
    if module is None or PRODUCTION in read_sites(directory) or _has_site(survey):
        return []
    # Otherwise, `--site production` would still select this site after production is added.
    if not STAGING_WORDS.isdisjoint(re.split(r"[._]", module.partition(".")[2] or module)):
        return []
    comment = "# The site that 'raftdjango deploy' and the other commands act on by default."
    return [Edit.of(directory / FILE_NAME).append([comment, *site_lines(PRODUCTION, module)])]


def _has_site(survey: Survey) -> bool:
    return any(module.info and module.info.has_nodes for module in survey.modules.others)


def _changes_deployed_extras(survey: Survey, features: Features) -> bool:
    return _has_site(survey) and bool(EXTRAS & features.names)


def _find_unwritable_files(plan: Plan, dialog: Dialog) -> None:
    for edit in plan.edits:
        for path in (edit.path, edit.path.resolve().parent):
            if path.exists() and not os.access(path, os.W_OK):
                dialog.obstacles.add(
                    f"{path} is not writable. Change its permissions, and run init again."
                )
                if not dialog.is_rehearsal:  # Otherwise, the lines would contain assumed answers.
                    dialog.obstacles.postscript = plan.settings.describe_edits()


def _notes_about_other_data(plan: Plan) -> list[str]:
    settings = plan.survey.settings
    notes = []
    if plan.database.adopts or plan.features.upload_directory or settings.database.path is None:
        notes.append(
            f"Only the data that {settings.module} uses on this computer is imported. If a server "
            "or a colleague uses the edited settings with other data, that data needs its own "
            "import. See 'Update other checkouts' in the guide 'Set up your project'."
        )
    if is_tracked(plan.database.path):
        name = plan.survey.project.relative(plan.database.path)
        notes.append(
            f"Git tracks {name}, but a replicated database does not work in another checkout. Run "
            f"'git rm --cached {name}' before you commit. Pulling that commit deletes the file, so "
            "first make a copy in every other checkout."
        )
    if (uploads := plan.features.upload_directory) and is_tracked(uploads):
        name = plan.survey.project.relative(uploads)
        notes.append(
            f"Git tracks files in {name}, so init does not add that directory to .gitignore. "
            "Unless you add it yourself, your next commit may include private uploads."
        )
    return notes + _notes_about_aliases(plan)


def _notes_about_aliases(plan: Plan) -> list[str]:
    development = plan.settings.development
    notes: list[str] = []
    if not plan.survey.is_set_up:
        notes.extend(
            f"The database {alias!r} is not replicated, because init switches only 'default'."
            for alias, store in development.databases.items()
            if not store.is_replicated and alias not in development.doubts
        )
    for settings in filter(None, [development, plan.settings.production]):
        if settings is not development or not plan.survey.is_set_up:
            notes.extend(
                f"The alias {alias!r} is the same database as {followed!r}, so it will read from "
                f"the replicated database too. It will be read-only, so write through {followed!r}."
                for alias, followed in settings.followed.items()
            )
        notes.extend(f"In {settings.module}, {doubt}" for doubt in settings.doubts.values())
    return list(dict.fromkeys(notes))
