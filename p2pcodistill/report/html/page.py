"""Self-contained pages from templates, with everything that comes from outside escaped."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import jinja2

from p2pcodistill import cards


def render(template: Path, **values: Any) -> str:
    """The page that `template` makes of `values`. Every name in it must have a value. It may use the templates beside this
    file, and the style sheet of the node's page."""
    return _environment(template.parent).get_template(template.name).render(**values)


@functools.cache
def _environment(folder: Path) -> jinja2.Environment:
    """It keeps the templates that it has compiled."""
    return jinja2.Environment(
        loader=jinja2.FileSystemLoader([folder, Path(__file__).parent, *cards.__path__]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
