"""The command `examples`: lists and copies the scripts, sites' files and service files that come with the package."""

from __future__ import annotations

import argparse
import difflib
import itertools
import os
import re
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pcodistill.cli.output import tell
from p2pcodistill.cli.parsing import Commands
from p2pcodistill.errors import UserError

SHIPPED_FILES = Path(__file__).parents[1] / "shipped-files"
"""Laid out like the repository. In a clone it has links, and pyproject.toml says which of their files a wheel gets."""


def _scripts(names: str) -> tuple[str, ...]:
    return tuple(f"examples/{name}.py" for name in names.split())


_GROUPS = {
    "start here": _scripts("minimal ddp trainer lightning_module global_model"),
    "your own training loop": _scripts("loop accelerate_loop restarts fsdp own_heads"),
    "language models": _scripts("sft nanogpt titan next_token finished_teacher"),
    "images and audio": _scripts("cifar10 segmentation monai_segmentation speakers"),
    "research on methods": _scripts("fedprox mixed_inputs branches architectures shared_examples evaluator"),
    "built-in and custom tasks, without a training loop": ("examples/*.toml", *_scripts("rings")),
    "helpers of the examples": ("examples/[!_]*.py",),
    "configuration files of sites": ("nodes/*.toml", "nodes/*-sites/*.toml", "nodes/*-sites/*.md"),
    "deployment with systemd, Slurm and Kubernetes": tuple(
        f"nodes/services/*.{end}" for end in ("service", "sbatch", "yaml", "txt")
    ),
}
"""By patterns, since these folders of a clone may also hold keys and runs. The first group that matches lists a file."""

_DESCRIPTION = """\
List the example scripts, site configurations and deployment files that come
with the package, or copy some into the current folder. A copy keeps its listed
path, which the commands in the manual use. Existing files are never overwritten.
"""
_EPILOG = """\
examples:
  p2pcodistill examples                  list all
  p2pcodistill examples ddp.py           write examples/ddp.py
  p2pcodistill examples nodes/two-sites  write the files of both sites
"""


def add_examples(commands: Commands) -> None:
    """Add this command to those of the command line."""
    examples = commands.add_parser(
        "examples",
        description=_DESCRIPTION,
        epilog=_EPILOG,
    )
    examples.add_argument(
        "names",
        metavar="NAME",
        nargs="*",
        help="a listed file or folder, or the end of its path; the examples that a script imports are copied with "
        "it",
    )
    examples.set_defaults(call=_examples)


def _examples(options: argparse.Namespace) -> int:
    groups = listed_files()
    files = [*itertools.chain(*groups.values())]
    if options.names:
        _copy([file for name in options.names for file in _files_named(name, files)], files)
        return 0
    for title, members in groups.items():
        print(f"{title}:", *_listing(members), "", sep="\n")
    print("To copy one into this folder: p2pcodistill examples minimal.py")
    return 0


def _listing(files: Sequence[Path]) -> Iterator[str]:
    """Each file with its summary, which is wrapped in a terminal. In a pipe, each file has one line."""
    width = max((len(str(file)) for file in files), default=0)
    columns = max(shutil.get_terminal_size().columns, 2 * width) if sys.stdout.isatty() else sys.maxsize
    for file in files:
        start = f"  {file!s:{width}}  "
        yield textwrap.fill(
            _summary_of(file), columns, initial_indent=start, subsequent_indent=" " * len(start)
        )


def listed_files() -> dict[str, list[Path]]:
    """The files that can be copied, under their headings, as paths in `SHIPPED_FILES`."""
    titles: dict[Path, str] = {}
    for title, patterns in _GROUPS.items():
        for pattern in patterns:
            for file in sorted(SHIPPED_FILES.glob(pattern)):
                titles.setdefault(file.relative_to(SHIPPED_FILES), title)
    return {title: [file for file in titles if titles[file] == title] for title in _GROUPS}


def _text_of(file: Path) -> str:
    return (SHIPPED_FILES / file).read_text(encoding="utf-8")


def _summary_of(file: Path) -> str:
    """The first sentence of its docstring, comment or heading."""
    lines = (line.strip('#" ') for line in _text_of(file).splitlines() if not line.startswith("#!"))
    return re.split(r"(?<!et al)\.(?: |$)|:(?: `|$)", " ".join(itertools.takewhile(bool, lines)))[0]


def _files_named(name: str, files: Sequence[Path]) -> list[Path]:
    """The one file, or the files of the one folder, whose path ends in `name`. Its suffix may be left out."""
    places = {place for file in files for place in (file, *file.parents[:-1])}
    parts = Path(name).parts
    found = sorted(
        place
        for place in places
        if parts and parts in (place.parts[-len(parts) :], place.with_suffix("").parts[-len(parts) :])
    )
    if len(found) > 1:
        raise UserError(f"several examples are called {name!r}: choose among {', '.join(map(str, found))}")
    if not found:
        near = difflib.get_close_matches(Path(name).name, sorted({place.name for place in places}), n=1)
        guess = f" (did you mean {near[0]}?)" if near else ""
        raise UserError(f"there is no example {name!r}{guess}: 'p2pcodistill examples' lists all")
    return [file for file in files if file.is_relative_to(found[0])]


def _imported_by(file: Path, files: Sequence[Path]) -> list[Path]:
    modules = re.findall(r"^(?:from|import) (\w+)", _text_of(file), re.MULTILINE)
    return [each for name in modules if (each := file.with_name(f"{name}.py")) in files]


def _copy(wanted: Sequence[Path], files: Sequence[Path]) -> None:
    """Nothing is written if a wanted file is there with another content. What they import may have been edited."""
    for file in wanted:
        if os.path.lexists(file) and not (
            file.is_file() and file.read_bytes() == (SHIPPED_FILES / file).read_bytes()
        ):
            raise UserError(
                f"{file} exists and differs from the example: move it away, or run this in another folder"
            )
    imported = [each for file in wanted for each in _imported_by(file, files)]
    for file in dict.fromkeys([*wanted, *imported]):
        if os.path.lexists(file):
            tell(f"{file} already exists and is kept")
        else:
            _write_new(file, (SHIPPED_FILES / file).read_bytes())
            print(f"wrote {file}")


def _write_new(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    opened = file.open("xb")
    try:
        with opened:
            opened.write(content)
    except BaseException:
        file.unlink()  # the next try would take half a file for the user's own
        raise
