"""Self-contained pages from templates, with everything that comes from outside escaped."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from p2pcodistill.cards.page import environment


def render(template: Path, **values: Any) -> str:
    """The page that `template` makes of `values`. Every name in it must have a value. It may use the templates beside this
    file, and the style sheet of the node's page."""
    return environment(template.parent, Path(__file__).parent).get_template(template.name).render(**values)
