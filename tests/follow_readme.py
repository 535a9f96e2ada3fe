"""`python tests/follow_readme.py WHEEL`: types the README's blocks in this folder, with the environment on the PATH.

`.ci/run install` calls it in an empty folder, with an environment that only has PyTorch. It then checks that the installed
package gives out the same examples as this clone has.
"""

from __future__ import annotations

import importlib
import re
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from helpers.readme import node_arguments

ROOT = Path(__file__).resolve().parents[1]
LIMIT_S = 1200
SITES = ("berlin", "lagos", "lima")
SHORTER = {
    "p2pcodistill simulate pair": ["--set", "training.num_steps=150"],
    "p2pcodistill gpu-check": ["--tiny", f"--limit={LIMIT_S}", "reference_loop", "readme"],
}
"""What is added to the commands that would take long, or need a GPU."""


def run(*words: str, folder: str | None = None) -> str:
    """Returns the standard output, which is shown if the command fails."""
    start_s = time.monotonic()
    done = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=LIMIT_S, check=False)
    print(f"{time.monotonic() - start_s:4.0f} s  {shlex.join(words)}", flush=True)
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}This has ended with status {done.returncode}.")
    return done.stdout


def run_nodes(command: str) -> None:
    """Each site makes its identity, and all train with one rank."""
    importlib.invalidate_caches()
    from helpers.ports import (
        free_ports,
    )  # it needs the package, which the README's first command has installed

    identities = [run("p2pcodistill", "keygen", name).strip() for name in SITES]
    places = dict(zip(SITES, zip(free_ports(len(SITES)), identities, strict=True), strict=True))
    nodes = [subprocess.Popen(["p2pcodistill", *node_arguments(command, name, places, 1)]) for name in SITES]
    try:
        assert [node.wait(LIMIT_S) for node in nodes] == [0] * len(SITES)
    finally:
        for node in nodes:
            node.terminate()
    assert all(Path(f"runs/run-{name}/kept-model.safetensors").is_file() for name in SITES)


def follow(readme: str, wheel: str) -> None:
    typed = set()
    for language, block in re.findall(r"(?ms)^```(\w+)\n(.*?)^```$", readme):
        if language == "python":
            Path("train.py").write_text(block, encoding="utf-8")
            run("python", "train.py")
            continue
        for line in block.replace("\\\n", " ").splitlines():
            words = [
                word.replace("/path/to/p2pcodistill", wheel) for word in shlex.split(line, comments=True)
            ]
            typed.add(words[1])
            if words[:2] == ["p2pcodistill", "node"]:
                run_nodes(line)
            else:
                run(*words, *SHORTER.get(shlex.join(words), ()))
    assert typed >= {"install", "examples", "node", "simulate", "gpu-check"}, typed


def compare_examples() -> None:
    listing = run("p2pcodistill", "examples")
    assert listing == run("python", "-m", "p2pcodistill", "examples", folder=str(ROOT))  # imports the clone
    with tempfile.TemporaryDirectory() as folder:
        run("p2pcodistill", "examples", "examples", "nodes", folder=folder)
        names = re.findall(r"(?m)^  (\S+)", listing)
        assert names and all(Path(folder, name).read_bytes() == (ROOT / name).read_bytes() for name in names)


if __name__ == "__main__":
    assert not any(Path().iterdir()), "this folder has to be empty"
    follow((ROOT / "README.md").read_text(encoding="utf-8"), *sys.argv[1:])
    compare_examples()
