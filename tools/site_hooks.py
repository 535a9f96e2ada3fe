"""Hooks for MkDocs that make the site complete without a code host.

Pages link to files outside `docs/`, such as examples and the README, so that they can be read in a clone. Each of these
files and folders gets a page under `repository/`, and the links are turned to it.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
_CODE_OR_LINK = re.compile(r"^```.*?^```$|`[^`\n]+`|\]\(([^)#:\s]+)(#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)
_NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds a page for everything outside `docs/` that a page links to, directly or through other added pages."""
    ahead = [DOCS / page.src_uri for page in files.documentation_pages()]
    seen = set(ahead)
    while ahead:
        path = ahead.pop()
        text, linked = _with_links_in_site(path)
        if path.is_relative_to(DOCS):
            files.src_uris[_address_of(path)].content_string = text
        else:
            unlisted = InclusionLevel.NOT_IN_NAV
            files.append(File.generated(config, _address_of(path), content=text, inclusion=unlisted))
        ahead += sorted(linked - seen)
        seen |= linked
    return files


def _address_of(path: Path) -> str:
    """Where a file or folder of the repository is in the site."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    return f"repository/{path.relative_to(ROOT).as_posix().removesuffix('.md')}.md"


def _with_links_in_site(path: Path) -> tuple[str, set[Path]]:
    """The page of a file or folder, and what it links to outside `docs/`. Broken links stay, for MkDocs to report."""
    folder = path if path.is_dir() else path.parent
    linked: set[Path] = set()

    def turned(match: re.Match[str]) -> str:
        if match[1] is None or not (target := (folder / match[1]).resolve()).exists():
            return match[0]
        if not target.is_relative_to(DOCS):
            linked.add(target)
        return f"]({os.path.relpath(_address_of(target), Path(_address_of(path)).parent)}{match[2] or ''})"

    return _CODE_OR_LINK.sub(turned, _markdown_of(path)), linked


def _markdown_of(path: Path) -> str:
    """Markdown as it is, any other file as a block of code, and a folder as a list of its files."""
    if path.suffix == ".md":
        return path.read_text(encoding="utf-8")
    heading = f"{_NOT_SEARCHED}# `{path.relative_to(ROOT).as_posix()}`\n\n"
    if path.is_dir():
        names = sorted(entry.name for entry in path.iterdir() if not entry.name.startswith((".", "__")))
        are_shown = path.name == "examples"
        rows = (
            f"- [`{name}`]({name})" if are_shown and name.endswith(".py") else f"- `{name}`" for name in names
        )
        return heading + "\n".join(rows) + "\n"
    language = {".py": "python", ".toml": "toml", ".yaml": "yaml"}.get(path.suffix, "text")
    return f"{heading}```{language}\n{path.read_text(encoding='utf-8').rstrip()}\n```\n"
