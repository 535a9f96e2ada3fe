"""`python tools/link_packages.py VENV [NAME...]` puts this environment's packages into another one, as hard links.

That takes seconds and no room, whereas pip takes minutes and 5 GB for PyTorch with its libraries for CUDA. Packages that are
built for another version of Python are left out, and so are commands. Pip takes the rest for installed, and can replace them
without touching this environment.
"""

import os
import shutil
import sys
import sysconfig
from collections.abc import Iterable
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path

from packaging import tags
from packaging.requirements import Requirement


def _with_requirements(names: Iterable[str]) -> list[metadata.Distribution]:
    found, wanted = {}, [*map(Requirement, names)]
    while wanted:
        requirement = wanted.pop()
        package = metadata.distribution(requirement.name)
        if (key := (package.name, frozenset(requirement.extras))) not in found:
            found[key] = package
            wanted += [
                each
                for each in map(Requirement, package.requires or ())
                if each.marker is None
                or any(each.marker.evaluate({"extra": extra}) for extra in ("", *requirement.extras))
            ]
    return [*{package.name: package for package in found.values()}.values()]


def _tags_of(package: metadata.Distribution) -> set[tags.Tag]:
    lines = (package.read_text("WHEEL") or "").splitlines()
    return {tag for line in lines if line.startswith("Tag: ") for tag in tags.parse_tag(line.split()[1])}


def _link(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target)
    except (
        FileExistsError
    ):  # several packages may list one file, and writing it would change both environments
        pass
    except OSError:  # such as another file system
        shutil.copy2(source, target)


def link_packages(venv: Path, names: Iterable[str] = ()) -> None:
    """Link the packages with these `names` and all that they require. Without names, link all but editable ones."""
    (folder,) = venv.glob("lib/python*/site-packages")
    version = tuple(map(int, folder.parent.name.removeprefix("python").split(".")))
    supported = {*tags.cpython_tags(version), *tags.compatible_tags(version)}
    present = {package.name for package in metadata.distributions(path=[str(folder)])}
    for package in _with_requirements(names) or metadata.distributions(path=[sysconfig.get_path("purelib")]):
        if package.name in present or package.origin or supported.isdisjoint(_tags_of(package)):
            continue
        for file in package.files or ():
            if file.parts[0] == "..":
                continue
            _link(source := Path(file.locate()), folder / file)
            is_compiled = file.suffix == ".py" and Path(cache_from_source(str(source))).exists()
            if is_compiled and version == sys.version_info[:2]:
                _link(Path(cache_from_source(str(source))), Path(cache_from_source(str(folder / file))))


if __name__ == "__main__":
    link_packages(Path(sys.argv[1]), sys.argv[2:])
