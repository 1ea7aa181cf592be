"""Run scenarios: `python -m tests.raftcore.scenarios [--rewrite] [PART OF A NAME ...]`."""

from __future__ import annotations

import argparse
import inspect
import sys

from tests.raftcore.scenarios.commands import COMMANDS
from tests.raftcore.scenarios.script import BadScenario, name_of, paths, play


def _commands() -> str:
    helps = [inspect.getdoc(function) or "" for function in COMMANDS.values()]
    return "commands (`silently` before a command hides its output):\n\n" + "\n\n".join(
        text.replace("\n\n", "\n    ", 1).replace("\n", "\n    ").replace("        ", "    ")
        for text in helps
    )


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.raftcore.scenarios",
        description="Run the scenarios and show how their output differs from the expected output.",
        epilog=_commands(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", help="parts of names; all scenarios if there are none")
    parser.add_argument(
        "--rewrite",
        action="store_true",
        help="show the differences, then replace the expected output with the actual output",
    )
    chosen = parser.parse_args(arguments)
    scenarios = paths(chosen.names)
    if not scenarios:
        parser.error(f"no scenario has {' or '.join(chosen.names)} in its name")
    wrong = changed = 0
    for path in scenarios:
        try:
            outcome = play(path)
        except BadScenario as bad:
            wrong += 1
            sys.stdout.write(f"{bad}\n")
            continue
        if outcome.diff:
            changed += 1
            sys.stdout.write(outcome.diff)
            if chosen.rewrite:
                path.write_text(outcome.happened)
                sys.stdout.write(f"{name_of(path)}: rewritten\n")
    verb = "rewritten" if chosen.rewrite else "different"
    sys.stdout.write(f"{len(scenarios)} scenarios, {changed} {verb}, {wrong} that cannot be run\n")
    return 1 if wrong or (changed and not chosen.rewrite) else 0


if __name__ == "__main__":
    sys.exit(main())
