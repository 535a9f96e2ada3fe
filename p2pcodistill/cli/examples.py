"""The command `examples`: lists and copies the scripts, sites' files and service files that come with the package."""

from __future__ import annotations

import argparse
import difflib
import itertools
import os
import re
from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.cli.output import tell
from p2pcodistill.cli.parsing import Commands
from p2pcodistill.errors import UserError

SHIPPED_FILES = Path(__file__).parents[1] / "shipped-files"
"""Laid out like the repository. In a clone it has links, and pyproject.toml says which of their files a wheel gets."""
_GROUPS = {
    "scripts, and files of built-in tasks": ("examples/[!_]*.py", "examples/*.toml"),
    "files of sites": ("nodes/*.toml", "nodes/*-sites/*.toml", "nodes/*-sites/*.md"),
    "services and jobs": tuple(f"nodes/services/*.{end}" for end in ("service", "sbatch", "yaml", "txt")),
}
"""By patterns, since these folders of a clone may also hold keys and runs."""

_DESCRIPTION = """\
List the example scripts, the files of sites and the service files that come
with the package, or copy some into this folder. A copy keeps its listed path,
which the manual's commands use. No file of yours is overwritten.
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
        help="list or copy example scripts, sites' files and service files",
        description=_DESCRIPTION,
        epilog=_EPILOG,
    )
    examples.add_argument(
        "names",
        metavar="NAME",
        nargs="*",
        help="a listed file or folder, or the end of its path; a script brings the examples that it imports",
    )
    examples.set_defaults(call=_examples)


def _examples(options: argparse.Namespace) -> int:
    groups = listed_files()
    files = [*itertools.chain(*groups.values())]
    if options.names:
        _copy([file for name in options.names for file in _files_named(name, files)], files)
        return 0
    width = max(len(str(file)) for file in files)
    for title, members in groups.items():
        print(f"{title}:", *(f"  {file!s:{width}}  {_summary_of(file)}" for file in members), "", sep="\n")
    print("To copy one into this folder: p2pcodistill examples ddp.py")
    return 0


def listed_files() -> dict[str, list[Path]]:
    """The files that can be copied, under their headings, as paths in `SHIPPED_FILES`."""
    return {
        title: sorted(
            file.relative_to(SHIPPED_FILES) for each in patterns for file in SHIPPED_FILES.glob(each)
        )
        for title, patterns in _GROUPS.items()
    }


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
