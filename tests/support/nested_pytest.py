"""The arguments with which a test starts pytest in a sample project's directory."""

NESTED_PYTEST = (
    "-m",
    "pytest",
    # With the default directory, pytest deletes the temporary files of earlier runs before it
    # exits. An earlier stage of this suite may have left many files there.
    "--basetemp=.pytest-temp",
    # If a test hangs, print the stacks of all threads.
    "--override-ini=faulthandler_timeout=90",
)
