"""The files of a new run: one for each site, with what its engineer has to fill in."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.errors import ConfigError
from p2pcodistill.identity import check_site_name, is_site_name

_HEAD = """\
# The site "{name}" of the run "{run}". In the folder of this file:
#   p2pcodistill keygen {name}                    once; send the public identity that it prints to the other sites
#   p2pcodistill node {file} --check-peers   reads some of your data, tries the links, and lists what to mend
#   p2pcodistill node {file}                 trains; Ctrl-C stops, the same command resumes
# Every key and its default: docs/configuration.md
name = "{name}"
run = "{run}"                   # the same at all sites
listen = "tcp://0.0.0.0:5600"   # open this port for the peers; one side of each link is enough
"""
_TOPOLOGY = """\
topology = "{topology}"               # who teaches whom, the same at all sites
"""
_PEER = """
[[peers]]
name = "{name}"
address = "tcp://{name}.example:5600"   # leave out if {name} cannot be reached: it then dials this site
public_identity = "PASTE HERE"     # what 'p2pcodistill keygen {name}' prints at that site
"""
_KINDS = {
    "classifier": """
[task]
name = "text-classification"
pretrained = "distilbert/distilbert-base-uncased"   # the same at all sites; or a folder with a copy
data = ["notes.csv"]                # stays at this site; in UTF-8; also .tsv, .jsonl, .parquet
text_column = "text"
label_column = "label"
classes = ["negative", "positive"]  # as in the table, in quotes (["0", "1"]); in the same order at all sites

[training]
num_steps = 300                     # of 16 texts each; raise it if you have more than a few thousand texts
""",
    "language-model": """
[task]
pretrained = "distilbert/distilgpt2"   # the same at all sites; or a folder with a copy
data = ["letters/"]                 # stays at this site: text files, or tables with a text_column
""",
    "script": """
[group]
script = "train.py"                 # yours, with p2pcodistill.join: docs/training-loop.md, examples/
num_ranks = 1                       # for GPUs: their number, and device = "cuda"
""",
}
KINDS = tuple(_KINDS)
"""What the sites of a new run can train."""


def write_sites(folder: Path, names: Sequence[str], kind: str) -> list[Path]:
    """Write a file for each site into `folder`, and return their paths. Raises ConfigError instead of replacing a file."""
    if len(names) < 2 or len(set(names)) < len(names):
        raise ConfigError("--sites needs two or more different names, such as --sites north south west")
    files = {folder / f"{check_site_name(name)}.toml": name for name in names}
    run = folder.resolve().name
    if not is_site_name(run):
        raise ConfigError(
            f"{run!r} would be the name of the run: name the folder with letters, digits, '-', '_' and '.'"
        )
    if existing := [str(file) for file in files if file.exists()]:
        raise ConfigError(f"{existing[0]} exists already: give another folder, or remove the file")
    folder.mkdir(parents=True, exist_ok=True)
    for file, name in files.items():
        text = _HEAD.format(name=name, run=run, file=file.name)
        if len(names) > 2:
            text += _TOPOLOGY.format(topology="ring")
        text += "".join(_PEER.format(name=peer) for peer in names if peer != name)
        file.write_text(text + _KINDS[kind], encoding="utf-8")
    return list(files)
