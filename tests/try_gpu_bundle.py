"""`make test-gpu-bundle`: unpacks the archive, and runs its checks in a new environment that has nothing but PyTorch."""

import os
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

from tools.link_packages import link_packages

VALUES_IN_ONE_PROCESS = """
from benchmarks.gpu_check.__main__ import TINY, VALUE_CHECKS, run
raise SystemExit(not all([run(name, TINY) for name in VALUE_CHECKS]))
"""
"""The command gives each of these checks a process, whose imports take longer than the check."""
COMMANDS = (
    ["-c", VALUES_IN_ONE_PROCESS],
    ["-m", "benchmarks.gpu_check", "--tiny", "--limit=1200", "device", "sparse", "tiny-teaching"],
)


def main(archive: str) -> int:
    with tempfile.TemporaryDirectory(dir=Path(archive).parent.absolute()) as name:  # hard links need one disk
        folder = Path(name)
        venv.create(folder / "empty", symlinks=True)
        link_packages(folder / "empty", ["torch"])
        subprocess.run(["tar", "-xzf", archive, "-C", folder], check=True)
        for arguments in COMMANDS:
            done = subprocess.run(
                [folder / "empty/bin/python", *arguments],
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
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
