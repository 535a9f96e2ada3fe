"""The overview as HTML that loads nothing and runs no script. Everything that comes from a peer is escaped."""

from __future__ import annotations

import functools
from pathlib import Path

import jinja2
from markupsafe import Markup

from p2pcodistill.cards import drawing
from p2pcodistill.cards.overview import Overview
from p2pcodistill.metrics.scores import show

REFRESH_S = 5


@functools.cache
def environment(*folders: Path) -> jinja2.Environment:
    """For the templates in `folders`, and those beside this file. It keeps the ones that it has compiled."""
    return jinja2.Environment(
        loader=jinja2.FileSystemLoader([*folders, Path(__file__).parent]),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )


def render_sections(overview: Overview) -> Markup:
    """The sections of the node's page, with which the report of a site's run begins, too."""
    sections = environment().get_template("sections.html")
    return Markup(
        sections.render(
            overview=overview,
            colours=drawing.colours_of(overview),
            places=drawing.places_of(overview),
            chart=drawing.chart_of(overview),
            calibration=drawing.calibration_of(overview),
            model_colours=drawing.MODEL_COLOURS,
            width=drawing.WIDTH,
            height=drawing.HEIGHT,
            show=show,
        )
    )


def render_page(overview: Overview) -> str:
    """The page that a node serves, which browsers load again every `REFRESH_S`."""
    page = environment().get_template("page.html")
    return page.render(overview=overview, sections=render_sections(overview), refresh_s=REFRESH_S)
