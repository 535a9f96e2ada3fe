"""`make test-gpu-bundle`: unpacks the archive, and runs its checks in a new environment that has nothing but PyTorch."""

import os
import subprocess
import sys
import tempfile
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement


def link(wanted: Requirement, packages: Path) -> None:
    """Make an installed package, and all that it requires, appear in the folder `packages`."""
    found = metadata.distribution(wanted.name)
    for top in {file.parts[0] for file in found.files or ()} - {"..", "__pycache__"}:
        if not (packages / top).is_symlink():
            (packages / top).symlink_to(str(found.locate_file(top)))
    for each in map(Requirement, found.requires or ()):
        if each.marker is None or any(
            each.marker.evaluate({"extra": extra}) for extra in ("", *wanted.extras)
        ):
            link(each, packages)


def main(archive: str) -> int:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        venv.create(folder / "empty", symlinks=True)
        (packages,) = folder.glob("empty/lib/*/site-packages")
        link(Requirement("torch"), packages)
        subprocess.run(["tar", "-xzf", archive, "-C", folder], check=True)
        done = subprocess.run(
            [folder / "empty/bin/python", "-m", "benchmarks.gpu_check", "--tiny"],
            cwd=folder / "gpu-check",
            env={
                "PATH": os.defpath,
                "HOME": name,
                "OMP_NUM_THREADS": "1",
                "GLOO_SOCKET_IFNAME": "lo",
                "CUDA_VISIBLE_DEVICES": "",
            },
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        )
    if done.returncode:
        print(done.stdout)
    return done.returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
