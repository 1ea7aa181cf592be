"""The build steps that `pyproject.toml` cannot express."""

import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py


class BuildWithManual(build_py):
    """Adds the manual's pages to the package, for `raftdjango help`."""

    def run(self) -> None:
        """Copy the pages to where `raftdjango/utils/manual/pages.py` looks for them."""
        super().run()
        for page in [*Path("docs").glob("*.md"), *Path("docs").glob("[a-z]*/*.md")]:
            target = Path(self.build_lib, "raftdjango/utils/manual", page)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(page, target)
        # This page only includes the file, which is not otherwise installed.
        shutil.copyfile(
            "CHANGELOG.md", Path(self.build_lib, "raftdjango/utils/manual/docs/changelog.md")
        )


# Otherwise, setuptools would include files that remain from an earlier build even though they have
# since been deleted from the source tree.
shutil.rmtree("build/lib", ignore_errors=True)
setup(cmdclass={"build_py": BuildWithManual})
