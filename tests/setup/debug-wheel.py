#!/usr/bin/env python3
"""Packs the Python module with the extension from a build of the whole workspace, and prints the wheel's path.

maturin would compile the dependencies a second time, with other features. `make release-test` tests maturin's wheel.
Usage: debug-wheel.py DIRECTORY
"""

import sys
import tomllib
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "agent/ai-client/python"


def main() -> None:
    built = Path(sys.argv[1]).resolve()
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    project = tomllib.loads((PACKAGE / "pyproject.toml").read_text())["project"]
    metadata = ["Metadata-Version: 2.1", "Name: mtxfleet", f"Version: {version}"]
    for extra, requirements in project["optional-dependencies"].items():
        metadata.append(f"Provides-Extra: {extra}")
        metadata += (f"Requires-Dist: {requirement}; extra == '{extra}'" for requirement in requirements)

    path = built / f"mtxfleet-{version}-py3-none-any.whl"
    info = f"mtxfleet-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as wheel:
        for file in filter(Path.is_file, (PACKAGE / "python/mtxfleet").iterdir()):
            wheel.write(file, f"mtxfleet/{file.name}")
        wheel.write(built / "lib_native.so", "mtxfleet/_native.abi3.so")
        wheel.writestr(f"{info}/METADATA", "\n".join(metadata))
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: false\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "".join(f"{name},,\n" for name in wheel.namelist()))
    print(path)


if __name__ == "__main__":
    main()
