"""The package, its citation, the changelog and the table of versions agree; and so do the package and the README."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import p2pcodistill

ROOT = Path(__file__).parent.parent


def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def test_the_version_is_the_same_everywhere() -> None:
    version = p2pcodistill.__version__
    assert re.findall(r"^version: (.*)", read("CITATION.cff"), re.M) == [version]
    assert re.findall(r"^## (\d.*)", read("CHANGELOG.md"), re.M)[0] == version
    assert f"\n| {version} |" in read("CONTRIBUTING.md").partition("## Versions")[2]


def test_the_package_describes_itself_as_the_readme_begins() -> None:
    description = tomllib.loads(read("pyproject.toml"))["project"]["description"]
    assert " ".join(read("README.md").replace("**", "").split()).startswith(f"# p2pcodistill {description}")
