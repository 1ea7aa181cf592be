"""Applies a mutant to a copy of `raftcore`, and runs the tests or the simulator on the copy."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from tests import ROOT
from tests.raftcore.mutants.mutant import Mutant

SUITE = "tests/raftcore"
"""A mutant names its tests relative to this directory."""
SEEDS = 300
"""The simulator must detect a mutant that names no tests within this many seeds."""
_IGNORED = (
    # These test the repository's files, which a mutant's copy does not have.
    "test_guide.py",
    "test_paper_map.py",
    "test_purity.py",
    # The simulator is run separately, and no mutant changes the decoders or the stream.
    "test_simulation.py",
    "fuzz",
    "mutants",
    "snapshot_stream",
)
_STORAGE = "storage"
"""The storage tests are slow, so they run only for mutants of the storage code."""
_PARTIAL_BYTECODE = shutil.ignore_patterns("*.pyc.*")
"""Another process may rename these temporary files while they are being copied."""
_CONFTEST = "from tests.support import hypothesis_profile\nhypothesis_profile.load()\n"
"""Replaces the suite's `conftest.py`, which takes a second to import Django and raftdjango."""
_SIMULATION = """
import json, sys
sys.path[:0] = [sys.argv[1], sys.argv[2]]
import raftcore
assert raftcore.__file__.startswith(sys.argv[1]), raftcore.__file__
from tests.support.simulated_core.run import SimulationFailed, run
failures = []
for seed in range(int(sys.argv[3])):
    try:
        run(seed)
    except SimulationFailed as failed:
        failures.append((seed, f"{type(failed.cause).__name__}: {failed.cause}"))
        if sys.argv[4] == "first":
            break
print(json.dumps(failures))
"""
_TESTING = """
import sys
import pytest, raftcore
assert raftcore.__file__.startswith(sys.argv[1]), raftcore.__file__
sys.exit(pytest.main(sys.argv[2:]))
"""


def edited(mutant: Mutant) -> dict[str, str]:
    """Return the mutated source of each file that the mutant edits."""
    texts: dict[str, str] = {}
    for file, before, after in mutant.edits:
        text = texts.get(file) or (ROOT / "raftcore" / file).read_text()
        if text.count(before) != 1:
            raise LookupError(f"{mutant.name!r} no longer fits {file}: adapt it to the code")
        texts[file] = text.replace(before, after)
    return texts


@contextmanager
def _copy(mutant: Mutant) -> Iterator[Path]:
    """Create a temporary directory that contains the mutated `raftcore`."""
    with tempfile.TemporaryDirectory() as name:
        copy_root = Path(name)
        shutil.copytree(ROOT / "raftcore", copy_root / "raftcore", ignore=_PARTIAL_BYTECODE)
        for file, text in edited(mutant).items():
            path = copy_root / "raftcore" / file
            path.write_text(text)
            # The other files keep their bytecode, so that only this file is compiled again.
            Path(cache_from_source(path)).unlink(missing_ok=True)
        yield copy_root


@dataclass(frozen=True, slots=True)
class Detection:
    """The seeds that detected the mutant, with their errors."""

    failures: tuple[tuple[int, str], ...]


def simulate(mutant: Mutant, seeds: int, *, first_only: bool) -> Detection:
    """Run the simulator on the mutant with up to `seeds` seeds."""
    with _copy(mutant) as copy_root:
        done = subprocess.run(
            [
                *(sys.executable, "-c", _SIMULATION, str(copy_root), str(ROOT), str(seeds)),
                "first" if first_only else "all",
            ],
            cwd=copy_root,
            check=False,
            capture_output=True,
            text=True,
        )
        if done.returncode:
            raise RuntimeError(f"{mutant.name!r} cannot be simulated:\n{done.stderr}")
        return Detection(tuple((seed, cause) for seed, cause in json.loads(done.stdout)))


def failing_tests(
    mutant: Mutant, files: tuple[str, ...] = (), *, first_only: bool
) -> tuple[str, ...]:
    """Run `files` (by default, all of `SUITE`) on the mutant, and return the failed tests."""
    with _copy(mutant) as copy_root:
        ignored = _IGNORED
        if not any(file.startswith(f"{_STORAGE}/") for file, _, _ in mutant.edits):
            ignored += (_STORAGE,)
        for directory in (SUITE, "tests/support"):
            shutil.copytree(ROOT / directory, copy_root / directory, ignore=_PARTIAL_BYTECODE)
        shutil.copy(ROOT / "tests/__init__.py", copy_root / "tests")
        (copy_root / "tests/conftest.py").write_text(_CONFTEST)
        # Use none of the project's pytest or Django settings. A mutant may make a test hang.
        configuration = "[pytest]\ntimeout = 180\nmarkers =\n extended\n sampled\n slow\n"
        (copy_root / "pytest.ini").write_text(configuration)
        done = subprocess.run(
            [
                *(sys.executable, "-c", _TESTING, str(copy_root), "-q", "--tb=no", "-rfE"),
                *("-ppytest_timeout", "-pno:cacheprovider", "-pno:unraisableexception"),
                *(f"--ignore={SUITE}/{name}" for name in ignored),
                *(["-x"] if first_only else []),
                *(f"{SUITE}/{file}" for file in files or [""]),
            ],
            cwd=copy_root,
            env=os.environ
            | {
                "HYPOTHESIS_STORAGE_DIRECTORY": str(copy_root / "examples"),
                "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            },
            check=False,
            capture_output=True,
            text=True,
        )
    if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        raise RuntimeError(f"{mutant.name!r} cannot be tested:\n{done.stdout}{done.stderr}")
    return tuple(
        re.findall(rf"^(?:FAILED|ERROR) {SUITE}/(.*?)(?: - .*)?$", done.stdout, re.MULTILINE)
    )


def first_detection(mutant: Mutant, seeds: int = SEEDS) -> str | None:
    """Return the first of the mutant's tests that fails or, if it names none, the first seed."""
    if mutant.tests:
        return next(iter(failing_tests(mutant, mutant.tests, first_only=True)), None)
    failures = simulate(mutant, seeds, first_only=True).failures
    return next((f"seed {seed}: {cause}" for seed, cause in failures), None)
