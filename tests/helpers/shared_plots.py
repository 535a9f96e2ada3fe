"""All sites of a regression draw the same forest plot, which takes longer than their fit. Tests draw each plot once."""

from collections.abc import Sequence
from pathlib import Path

from p2pcodistill.training.regression.forest import draw_forest
from p2pcodistill.training.regression.printed import Line

_DRAWN: dict[str, list[bytes]] = {}


def draw_forest_once(lines: Sequence[Line], family: str, caption: str, path: Path) -> None:
    key = repr((lines, family, caption))
    files = [path, path.with_suffix(".svg")]
    if key in _DRAWN:
        for file, content in zip(files, _DRAWN[key], strict=True):
            file.write_bytes(content)
    else:
        draw_forest(lines, family, caption, path)
        _DRAWN[key] = [file.read_bytes() for file in files]
