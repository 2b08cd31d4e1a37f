"""The Python tests. Run them as modules from the top of the repository, as README.md in this directory describes."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
