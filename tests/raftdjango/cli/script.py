"""Run the console script's commands in this process, whose settings stand for the project."""

import io
import os
import sys
from contextlib import suppress
from typing import NamedTuple
from unittest import mock

from django.core.management import call_command

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.context import Invocation
from raftdjango.cli.main import main
from raftdjango.cli.parser import Parser
from raftdjango.utils.advice import SITE_OPTION_VARIABLE


class Result(NamedTuple):
    status: int
    stdout: str
    stderr: str


def parse(name, *words):
    """Return the options of a command line, or raise `UsageError`."""
    return Parser(COMMANDS[name]).parse(list(map(str, words)))


def start_locally(*words):
    """Return the arguments and the variables with which the console script starts manage.py."""
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(sys, "argv", ["raftdjango", *words]),
        mock.patch("os.execv", side_effect=SystemExit(0)) as execv,
        suppress(SystemExit),
    ):
        try:
            main()
        finally:
            variables = dict(os.environ)
    return execv.call_args.args[1][2:], variables


def raftdjango(name, *words, stdout=None):
    options = parse(name, *words)
    streams = {"stdout": stdout or io.StringIO(), "stderr": io.StringIO()}
    variables = {}
    if COMMANDS[name].uses_ssh:
        variables[SITE_OPTION_VARIABLE] = f"--site {options.site}" if options.site else ""
    status = 0
    try:
        with mock.patch.dict(os.environ, variables):
            call_command(Invocation(COMMANDS[name], options), **streams)
    except SystemExit as error:
        status = error.code
    return Result(status, *(stream.getvalue() for stream in streams.values()))
