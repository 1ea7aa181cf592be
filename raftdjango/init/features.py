"""Chooses the features to enable. All but `atomic_requests` are arguments of `configure()`.

A feature is offered only if enabling it leaves no data behind. A project that already uses
raftdjango gets no questions, so it gains only the features that the command line names.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.init.errors import InitError

if TYPE_CHECKING:
    from argparse import Namespace
    from pathlib import Path

    from raftdjango.init.dialog import Dialog
    from raftdjango.init.info import SettingsInfo
    from raftdjango.init.survey import Survey

QUESTIONS = {
    "cache": "Keep the cache in the cluster, so that all machines share it without Redis?",
    "uploads": (
        "Keep uploaded files in the cluster, so that every machine has them? The files will have "
        "no 'path' attribute, as with a bucket."
    ),
    "celery": "Use the cluster as Celery's broker, result backend and scheduler?",
    "channels": "Use the cluster as the channel layer?",
    "atomic_requests": (
        "Run each view in a transaction (ATOMIC_REQUESTS)? This is recommended for Wagtail, "
        "because editors who add pages at the same time can otherwise get errors or duplicate "
        "slugs. In exchange, a slow POST request, such as a form that sends email, delays other "
        "writers."
    ),
}
"""The question for each feature."""
WAGTAIL_PUBLIC = ("images/", "original_images/", "avatar_images/")
"""The directories that Wagtail links to. It serves documents through a view with access control."""
PUBLIC_FLAGS = "--public-uploads PREFIX... or --no-public-uploads"


@dataclass(frozen=True)
class Features:
    """The features that this run adds."""

    names: frozenset[str]
    public_uploads: tuple[str, ...] = ()
    upload_directory: Path | None = None
    """The directory whose files must be imported, if it has any."""


def choose_features(survey: Survey, options: Namespace, dialog: Dialog) -> Features:
    """Return the features to add, asking the user where necessary."""
    names = {name for name in QUESTIONS if _is_chosen(name, survey, options, dialog)}
    if "celery" in names:
        _confirm_empty_broker(survey, options, dialog)
        if survey.site.sends_celery_events:
            dialog.notes.append(
                "CELERY_WORKER_SEND_TASK_EVENTS makes each worker write to the cluster every two "
                "seconds, even while the site is idle. Unless a monitor reads these events, set it "
                "to False. Flower enables them by itself."
            )
    if "uploads" in names:
        directory = _directory_to_import(survey)
        public_uploads = _choose_public_uploads(survey, directory, options, dialog)
        return Features(frozenset(names), public_uploads, directory)
    if not options.uploads or "uploads" in survey.settings.features:
        with dialog.obstacles.collect():
            _reject_unused_prefixes(survey, options.public_uploads)
    return Features(frozenset(names), upload_directory=_find_earlier_uploads(survey))


def find_original_uploads(survey: Survey) -> Path | None:
    """Return the directory from which an earlier run imported the uploads, if it still has any."""
    settings = survey.settings
    return _if_importable(settings.media_root, survey) if "uploads" in settings.features else None


def _find_earlier_uploads(survey: Survey) -> Path | None:
    """Return the uploads of a developer who has pulled the new settings but has older data.

    After the adoption, another import would bring back the files that have since been deleted.
    """
    if not survey.site.needs_adopting:
        return None
    directory = find_original_uploads(survey)
    database = survey.settings.database.path
    return None if database and directory in database.parents else directory


def _is_chosen(name: str, survey: Survey, options: Namespace, dialog: Dialog) -> bool:
    flag = name.replace("_", "-")
    answer = getattr(options, name)
    if name in survey.settings.features:
        if answer is False:
            dialog.notes.append(f"--no-{flag} has no effect, because init never removes a feature.")
        return False
    if answer is None:
        return _is_relevant(name, survey) and _offer(name, survey, dialog)
    if answer and (obstacle := _find_obstacle(name, survey)):
        dialog.obstacles.add(f"{obstacle} To set up everything else, use --no-{flag}.")
        return False
    return bool(answer)


def _is_relevant(name: str, survey: Survey) -> bool:
    packages = {app.partition(".")[0] for app in survey.settings.apps}
    relevance = {
        "celery": survey.site.uses_celery,
        "channels": bool(packages & {"channels", "daphne"}),
        "atomic_requests": needs_atomic_requests(survey.settings),
    }
    return not survey.is_set_up and relevance.get(name, True)


def needs_atomic_requests(settings: SettingsInfo) -> bool:
    """Return whether a Wagtail project has not yet decided for or against `ATOMIC_REQUESTS`."""
    has_wagtail = any(app.partition(".")[0] == "wagtail" for app in settings.apps)
    return has_wagtail and not settings.sets_atomic_requests


def _offer(name: str, survey: Survey, dialog: Dialog) -> bool:
    if obstacle := _find_obstacle(name, survey):
        dialog.notes.append(obstacle)
        return False
    flag = name.replace("_", "-")
    flags = f"--{flag} or --no-{flag}"
    return dialog.confirm(QUESTIONS[name], flags, default=True)


def _find_obstacle(name: str, survey: Survey) -> str | None:
    """Return the reason why a feature would leave data behind or break the site, if any."""
    if name == "atomic_requests":
        return _find_atomic_requests_obstacle(survey)
    if name == "uploads":
        return _find_uploads_obstacle(survey)
    if name == "cache" and survey.settings.sessions:
        return (
            "The cache cannot move to the cluster, because it has the only copy of the sessions. "
            "First set SESSION_ENGINE to 'django.contrib.sessions.backends.cached_db', which logs "
            "everyone out, and then run init with --cache."
        )
    return None


def _find_atomic_requests_obstacle(survey: Survey) -> str | None:
    try:
        views = survey.project.call("site:find_views_to_exempt", survey.settings.module)
    except InitError as error:
        return (
            f"ATOMIC_REQUESTS cannot be enabled, because the URLconf does not load. {error}\n"
            "Fix that error, and run init with --atomic-requests."
        )
    if not views:
        return None
    return (
        "ATOMIC_REQUESTS cannot be enabled, because these views can fail in a transaction: "
        f"{', '.join(views)}. Decorate them with django.db.transaction.non_atomic_requests, and "
        "run init with --atomic-requests."
    )


def _find_uploads_obstacle(survey: Survey) -> str | None:
    uploads = survey.settings.uploads
    if survey.modules.is_conditional("STORAGES"):
        return (
            "The uploads cannot move to the cluster, because STORAGES depends on a condition and "
            "may select a bucket on another machine. To move them, remove the condition and run "
            "init with --uploads."
        )
    if "filebrowser_safe" in survey.settings.apps:
        return (
            "The uploads cannot move to the cluster, because Mezzanine's media library does not "
            "support its storage. In production, set MEDIA_ROOT to a directory that all machines "
            "mount."
        )
    if uploads is None:
        return None
    if uploads.path is None:
        return (
            f"The uploads cannot move to the cluster, because init cannot import them from "
            f"{uploads}. To move them, download them to MEDIA_ROOT, switch to FileSystemStorage, "
            "and run init with --uploads."
        )
    return _find_directory_obstacle(uploads.path, survey)


def _find_directory_obstacle(directory: Path, survey: Survey) -> str | None:
    if survey.site.has_file_fields and _contains_project(directory, survey):
        return (
            "The uploads cannot move to the cluster, because they are stored among the project's "
            "source files. Move them to their own directory, set MEDIA_ROOT to that directory, "
            "and run init with --uploads."
        )
    database = survey.settings.database.path
    if database and _directory_to_import(survey) in database.parents:
        return (
            "The uploads cannot move to the cluster, because their directory also contains the "
            "database. Give MEDIA_ROOT its own directory, and run init with --uploads."
        )
    return None


def _contains_project(directory: Path, survey: Survey) -> bool:
    paths = (survey.project.working_directory, survey.settings.path)
    return any(path.is_relative_to(directory) for path in paths)


def _directory_to_import(survey: Survey) -> Path | None:
    uploads = survey.settings.uploads
    return _if_importable(uploads.path, survey) if uploads else None


def _if_importable(directory: Path | None, survey: Survey) -> Path | None:
    if directory is None or _contains_project(directory, survey):
        return None
    return directory if directory.exists() and any(directory.iterdir()) else None


def _choose_public_uploads(
    survey: Survey, directory: Path | None, options: Namespace, dialog: Dialog
) -> tuple[str, ...]:
    if options.public_uploads is not None:
        return tuple(options.public_uploads)
    if directory is None and not survey.site.has_file_fields:
        return ()
    question = (
        "Which upload directories may anyone download without logging in? The URLs of all other "
        "files will not work unless a view serves them. Separate the names with spaces, or answer "
        "'none'."
    )
    entries = list(directory.iterdir()) if directory else []
    question += _suggest_prefixes(survey, entries)
    default = _default_prefixes(survey, entries, is_unattended=options.yes)
    answer = dialog.ask(question, PUBLIC_FLAGS, default=default)
    if answer != "none":
        return tuple(answer.replace(",", " ").split())
    dialog.notes.append(
        'No uploads are public. To publish a directory, pass public_uploads=["images/"] to '
        f"each configure() call.{_suggest_prefixes(survey, [])}"
    )
    return ()


def _default_prefixes(survey: Survey, entries: list[Path], *, is_unattended: bool) -> str | None:
    """Return the default answer, given the entries of the upload directory.

    Unknown files have no safe default: one answer breaks pages, and the other exposes the files.
    An unattended run publishes nothing, because the site's images may be private, and other models
    may store their files in the same directories.
    """
    if is_unattended or "wagtail.images" not in survey.settings.apps:
        return None if entries else "none"
    names = {f"{path.name}/" for path in entries if not path.name.startswith(".")}
    return " ".join(WAGTAIL_PUBLIC) if names <= {*WAGTAIL_PUBLIC, "documents/"} else None


def _suggest_prefixes(survey: Survey, entries: list[Path]) -> str:
    text = ""
    existing = {f"{path.name}/" for path in entries if path.is_dir()}
    thumbnails = survey.site.thumbnail_prefixes
    if prefixes := sorted(existing | survey.site.upload_prefixes | thumbnails):
        text += f" The upload directories include: {' '.join(prefixes[:10])}."
    if thumbnails:
        text += (
            f" The thumbnails of all images share {' and '.join(sorted(thumbnails))}, so keep "
            "the thumbnails private if any image is private."
        )
    if "wagtail.images" in survey.settings.apps:
        text += (
            f" Wagtail needs {' '.join(WAGTAIL_PUBLIC)} to be public. Don't list documents/, "
            "because Wagtail checks permissions before it serves a document."
        )
    return text


def _reject_unused_prefixes(survey: Survey, prefixes: list[str] | None) -> None:
    published = {prefix.strip("/") for prefix in survey.settings.public_uploads}
    if all(prefix.strip("/") in published for prefix in prefixes or ()):
        return
    if "uploads" in survey.settings.features:
        raise InitError(
            "The uploads are already in the cluster. To publish other directories, edit the "
            "public_uploads argument of configure() in your settings."
        )
    if obstacle := _find_uploads_obstacle(survey):
        raise InitError(f"{obstacle} To set up everything else, omit --public-uploads.")
    raise InitError("--public-uploads applies only to uploads in the cluster. Add --uploads.")


def _confirm_empty_broker(survey: Survey, options: Namespace, dialog: Dialog) -> None:
    """Ask whether the old broker is empty.

    Querying the broker would not answer this. Tasks may be in queues that the settings don't name,
    or in the memory of a worker that waits for their ETA.
    """
    if not survey.site.uses_celery:
        dialog.notes.append(
            "The project has no Celery application yet. Create it as described in Celery's guide "
            "'First steps with Django'."
        )
        return
    question = (
        "Tasks and results in Celery's current broker and result backend are not imported. Have "
        "the workers finished all queued tasks, including those with an ETA?"
    )
    flags = "--broker-is-empty, or keep the current broker with --no-celery"
    if not (options.broker_is_empty or dialog.confirm(question, flags, default=None)):
        raise InitError(
            "Let the workers finish the queued tasks and run init again, or keep the current "
            "broker with --no-celery."
        )
