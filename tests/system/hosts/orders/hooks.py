"""Points at which a test can pause the site's code or make it fail, without a new release."""

import time
from pathlib import Path

DIRECTORY = Path("/mnt/nas/hooks")


def reach(name):
    pause = DIRECTORY / f"{name}.pause"
    if pause.exists():
        (DIRECTORY / f"{name}.reached").touch()
    while pause.exists():
        time.sleep(0.1)
    if (DIRECTORY / f"{name}.fail").exists():
        raise RuntimeError(f"The test has made {name} fail.")
