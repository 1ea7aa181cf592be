"""A developer's checkout of a project, with its own virtual environment."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from raftdjango.formats.data_dir.on_demand_files import claim
from tests import ROOT


class Checkout:
    """A project whose environment can import the test suite's packages, but not modify them."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "mysite"
        self.root.mkdir()
        venv.create(directory / "venv", symlinks=True)
        self.python = str(directory / "venv/bin/python")
        (self._site_packages,) = directory.glob("venv/lib/*/site-packages")
        self.use_packages()
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("DJANGO_", "RAFTDJANGO_", "CELERY_", "DATABASE_", "REDIS_"))
        }
        self.environment["PATH"] += f"{os.pathsep}{Path(sys.executable).parent}"

    def use_packages(self, *directories: Path) -> None:
        paths = [*directories, ROOT, sysconfig.get_path("purelib")]
        (self._site_packages / "tests.pth").write_text("".join(f"{path}\n" for path in paths))

    def run(self, *arguments: str, **variables: str) -> str:
        """Run Python, check that it succeeds, and return its output."""
        process = subprocess.run(
            [self.python, *arguments],
            cwd=self.root,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert process.returncode == 0, process.stdout
        return process.stdout

    def manage(self, *arguments: str, **variables: str) -> str:
        return self.run("manage.py", *arguments, **variables)

    def shell(self, code: str, **variables: str) -> str:
        return self.manage("shell", "--verbosity=0", "-c", code, **variables)

    def init(self, *arguments: str) -> str:
        return self.run("-m", "raftdjango", "init", "--yes", *arguments)

    def count_python_lines(self) -> int:
        """Return the number of lines that are neither blank nor comments."""
        texts = [path.read_text() for path in self.root.rglob("*.py")]
        return sum(
            line.strip()[:1] not in ("", "#") for text in texts for line in text.splitlines()
        )

    def close(self) -> None:
        stop_raftnode(self.root)


def stop_raftnode(root: Path) -> None:
    """Wait for the project's on-demand raftnode to exit."""
    if (root / "raft").exists() and (lock := claim(root / "raft")):
        lock.release()
