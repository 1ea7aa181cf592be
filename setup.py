"""Build the package from a clean `build/lib` directory.

Otherwise, setuptools would include files that remain from an earlier build even though they have
since been deleted from the source tree.
"""

import shutil

from setuptools import setup

shutil.rmtree("build/lib", ignore_errors=True)
setup()
