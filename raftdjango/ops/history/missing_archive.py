"""Tells the reader how to get an archive, without which a site has no history and no undo."""

from __future__ import annotations

from raftdjango.utils.advice import CONTAINER, OWN_TOOLS, instruction, reader


def describe_missing_archive() -> str:
    """Return the error for a site without an archive, with the step that suits its setup."""
    if reader() is CONTAINER:
        step = (
            "Set the variable RAFTDJANGO_BACKUPS to a bucket such as s3://BUCKET, or to a "
            "directory that all containers mount, and re-create the containers."
        )
    elif reader() is OWN_TOOLS:
        step = (
            "Create a private directory that all machines share, set RAFTDJANGO['ARCHIVE'] to its "
            f"absolute path, and {instruction('restart')}. On a single machine, a local directory "
            "is enough."
        )
    else:
        step = (
            "Pass backups='s3://BUCKET', or a directory that all machines mount, to "
            f"configure_production(). Then {instruction('deploy')}."
        )
    return (
        f"The site keeps no history, because it has no archive. {step} The history begins with "
        "the archive's first base backup. For details, run "
        "'raftdjango help guides/undo/enable-the-history'."
    )
