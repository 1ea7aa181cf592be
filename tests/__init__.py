"""The test suite. `README.md` in this directory explains its layout and how to run it."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
"""The root directory of the repository."""
LOGS = ROOT / "artifacts/logs"
