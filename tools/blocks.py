"""The parts of a page that a tool writes. Each stands between two comments:

<!-- KIND: ARGUMENT ... -->
<!-- end of KIND -->
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from PIL import Image


def with_blocks(text: str, kind: str, lines_of: Callable[..., Iterable[str]]) -> str:
    """The text of a page, in which each block of this kind holds `lines_of` its arguments."""
    block = re.compile(rf"^(<!-- {kind}: ([\w -]+) -->\n).*?^(<!-- end of {kind} -->)$", re.M | re.S)
    return block.sub(lambda match: "\n".join([match[1], *lines_of(*match[2].split()), "", match[3]]), text)


def table(heading: Sequence[str], *rows: Sequence[str]) -> list[str]:
    """The lines of a table in Markdown."""
    first, *rest = (f"| {' | '.join(cells)} |" for cells in (heading, *rows))
    return [first, "|---" * len(heading) + "|", *rest]


def digest_in(picture: Path) -> str | None:
    """The digest of the figures that a picture shows; None if there is no picture."""
    if not picture.exists():
        return None
    with Image.open(picture) as image:
        return image.info.get("Description")
