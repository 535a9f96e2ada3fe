"""The folder of a regression that was fitted exactly: its parameters and terms, `coefficients.csv` and the forest plot.

Axes of arrays: B rows, D terms, K outputs, P = K x D parameters, M columns of numbers, C of categories.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import FiniteFloat
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load_file, save_file

from p2pcodistill.core.config.strict import StrictModel, parse_model
from p2pcodistill.core.files.atomic import write_durably
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE
from p2pcodistill.core.words import counted
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.table import TableConfig
from p2pcodistill.training.data.writing import write_table
from p2pcodistill.training.regression.cohort import RELEASE, Cohort
from p2pcodistill.training.regression.design import Design, shown
from p2pcodistill.training.regression.estimates import (
    MODEL_NAMES,
    RATIOS,
    Coefficient,
    coefficients_of,
    footnotes_of,
    plain_coefficients,
    ratio_of,
)
from p2pcodistill.training.regression.likelihood import means_of
from p2pcodistill.training.regression.printed import Line
from p2pcodistill.training.regression.study import RegressionStudy
from p2pcodistill.training.regression.summing import Array
from p2pcodistill.training.tasks.model_folder import read_json
from p2pcodistill.training.tasks.table.exact_rows import LABEL, columns_of
from p2pcodistill.training.tasks.table.features import Features

REGRESSION_FILE, COEFFICIENTS_FILE, FOREST_FILE = "regression.json", "coefficients.csv", "forest.png"
WEIGHTS_FILE = "model.safetensors"
SITE_INTERCEPTS_FILE = "site-intercepts.json"
"""Beside the model's folder, which is the same at all sites and may be passed on."""
_VERSION = 1


class _Described(StrictModel):
    version: int
    design: Design
    summary: str
    cautions: tuple[str, ...] = ()


class _SiteIntercepts(StrictModel):
    """One site's intercepts of the average row, for the `model` whose parameters have this hash."""

    version: int
    model: str
    intercepts: tuple[FiniteFloat, ...]


def summary_of(study: RegressionStudy, cohort: Cohort, config: TableConfig, gaps: str) -> str:
    """What was fitted to what, as a phrase. `gaps` says what became of the rows that had any."""
    family, fit = study.design.family, study.fit
    phrase = f"{MODEL_NAMES[family]} of {cohort.num_rows:,} rows"
    if len(config.classes) == 2 and not cohort.rare_classes:
        phrase += f" ({cohort.count_G[2]:,.0f} with {config.label_column} = {config.classes[1]})"
    phrase += f" at {counted(cohort.num_sites, 'site')}"
    if family == "cox":
        phrase += ", with a baseline hazard for each"
    elif config.site_intercepts:
        phrase += ", with an intercept for each"
    if config.exposure_column:
        phrase += f"; offset log({config.exposure_column})"
    phrase += "; maximum likelihood" if study.unpenalised else ""
    if num_clusters := study.errors and study.errors.num_clusters:
        phrase += f", with robust standard errors for {num_clusters:,} clusters"
    if dispersion := study.errors and study.errors.overdispersion:
        phrase += f", with quasi-Poisson standard errors for a dispersion of {dispersion:.3g}"
    if fit.penalty:
        phrase += f"; ridge penalty {fit.penalty:g} for predictions only"
    return f"{phrase}; {gaps}"


def save_regression(
    study: RegressionStudy,
    cohort: Cohort,
    summary: str,
    cautions: Sequence[str],
    lines: Sequence[Line],
    folder: Path,
) -> None:
    """Write the pooled fit of `study` into `folder`, with a forest plot of its `lines`. Raises OSError."""
    from p2pcodistill.training.regression.forest import draw_forest  # matplotlib takes a second

    design, coefficients = study.design, coefficients_of(study)
    names = [*design.numbers, LABEL] if LABEL in cohort.numbers else [*design.numbers]
    moments_3M = moments_of(cohort, names)
    described = _Described(version=_VERSION, design=design, summary=summary, cautions=tuple(cautions))
    changes = {name: change.what for name, change in study.changes.items()}
    more: dict[str, list[Any]] = {"change": [changes.get(each.term.column, "") for each in coefficients]}
    if study.fit.penalty:
        penalised = plain_coefficients(design, study.question.classes, study.fit.parameters_P)
        more["penalised_coefficient"] = [each.value for each in penalised]
    _write(described, study.fit.parameters_P, moments_3M, coefficients, folder, **more)
    caption = "\n".join(f"{each[0].upper()}{each[1:]}." for each in (summary, *footnotes_of(study)))
    draw_forest(lines, design.family, caption, folder / FOREST_FILE)


def _write(
    described: _Described,
    parameters_P: Array,
    moments_3M: Array,
    coefficients: Sequence[Coefficient],
    folder: Path,
    **more_columns: list[Any],
) -> None:
    tensors = {"parameters": parameters_P.reshape(-1, len(described.design.terms)), "moments": moments_3M}
    tensors = {name: np.ascontiguousarray(each) for name, each in tensors.items()}
    save_file(tensors, folder / WEIGHTS_FILE, metadata={"sums": RELEASE})
    text = described.model_dump_json(indent=2)
    (folder / REGRESSION_FILE).write_text(text + "\n", encoding="utf-8")
    rows = [dict(_cells_of(each, described.design.family)) for each in coefficients]
    write_table(
        folder / COEFFICIENTS_FILE, [{name: [row[name] for row in rows] for name in rows[0]} | more_columns]
    )


def is_of_earlier_release(folder: Path) -> bool:
    """Whether `folder` has a regression from other sums than this release makes."""
    try:
        with safe_open(folder / WEIGHTS_FILE, "numpy") as file:
            return (folder / COEFFICIENTS_FILE).is_file() and (file.metadata() or {}).get("sums") != RELEASE
    except SafetensorError, FileNotFoundError:
        return False


def moments_of(cohort: Cohort, names: Sequence[str]) -> Array:
    """The moments_3M of these columns, as `statistics` defines them; 0 for those that too few rows have."""
    columns = [cohort.numbers[name].for_model(cohort.num_rows) for name in names]
    sums_M3 = np.zeros((len(columns), 3))
    for sums_3, column in zip(sums_M3, columns, strict=True):
        count, total, origin = column.count_G[0], column.sum_G[0], column.origin
        sums_3[:] = count, total + count * origin, column.squares_G[0] + (2 * total + count * origin) * origin
    moments_3M: Array = np.where(np.isfinite(sums_M3).all(axis=1), sums_M3.T, 0) / max(1, cohort.num_rows)
    return moments_3M


def _cells_of(each: Coefficient, family: str) -> Iterator[tuple[str, Any]]:
    term = each.term
    if each.outcome is not None:
        yield "outcome", each.outcome
    yield "term", term.name
    yield "column", term.column
    yield "category", "" if term.category is None else shown(term.category)
    yield "reference", each.reference or ("has a value" if term.category is not None else "")
    figures = {"coefficient": each.value, "std_error": each.error, "ci_low": each.low, "ci_high": each.high}
    if family in RATIOS:
        ratio = RATIOS[family].replace(" ", "_")
        ends = {ratio: each.value, f"{ratio}_low": each.low, f"{ratio}_high": each.high}
        figures |= {name: ratio_of(value) for name, value in ends.items()}
    for name, value in (figures | {"p_value": each.p_value}).items():
        yield name, None if value is None else float(f"{value:.12g}")
    yield "note", each.note


class Regression:
    """The model in such a folder. Raises ConfigError if that is incomplete, or does not fit `features` and `config`."""

    def __init__(self, features: Features, config: TableConfig, folder: Path) -> None:
        stored = read_json(folder / REGRESSION_FILE)
        if stored.get("version") != _VERSION:
            raise ConfigError(f"{folder} was written by a newer release of p2pcodistill: update this one")
        described = parse_model(_Described, stored, source=str(folder / REGRESSION_FILE))
        self.design = design = described.design
        self.summary, self._classes = described.summary, config.classes
        try:
            tensors: Mapping[str, Array] = load_file(folder / WEIGHTS_FILE)
        except SafetensorError, FileNotFoundError, TypeError:
            tensors = {}
        shapes = {
            "parameters": (max(1, len(config.classes) - 1), len(design.terms)),
            "moments": (3, len(design.numbers) + (not config.classes)),
        }
        if (
            {name: each.shape for name, each in tensors.items()} != shapes
            or ((*design.numbers,), (*design.categories,)) != (features.numbers, (*features.categories,))
            or design.family != config.chosen_family
        ):
            raise ConfigError(
                f"{folder / WEIGHTS_FILE} is missing, corrupted or of another model: copy the whole folder again"
            )
        self.parameters_KD, self.moments_3M = tensors["parameters"], tensors["moments"]
        self._features, self._folder = features, folder
        self._digest = hashlib.sha256(self.parameters_KD.tobytes()).hexdigest()[:16]
        self._used_KD = self.parameters_KD
        """The parameters that it predicts with."""
        self._levels = {
            name: {*dict(levels), *design.merged.get(name, ())} for name, levels in design.categories.items()
        }

    def keep_site_intercepts(self, intercepts_K: Array) -> None:
        """Write those of this site beside the model's folder, for `use_site_intercepts`. Raises OSError."""
        kept = _SiteIntercepts(version=_VERSION, model=self._digest, intercepts=tuple(intercepts_K.tolist()))
        write_durably(
            self._folder.resolve().with_name(SITE_INTERCEPTS_FILE),
            kept.model_dump_json(indent=2).encode() + b"\n",
        )

    def use_site_intercepts(self) -> bool:
        """In a model with an intercept for each site: predict with those of the site in whose run folder the model lies.
        Returns False if the model is left with one intercept for all sites. Raises ConfigError."""
        if not (self._folder / GLOBAL_MODEL_FILE).is_file():
            return True  # the model of one site has that site's intercepts
        if not (path := self._folder.resolve().with_name(SITE_INTERCEPTS_FILE)).is_file():
            return False
        kept = parse_model(_SiteIntercepts, read_json(path), source=str(path))
        is_of_this_model = kept.model == self._digest and len(kept.intercepts) == len(self.parameters_KD)
        if kept.version != _VERSION or not is_of_this_model:
            return False
        self._used_KD = np.column_stack([kept.intercepts, self.parameters_KD[:, 1:]])
        return True

    def save_with(self, parameters_P: Array, summary: str, folder: Path) -> None:
        """Write a model with the same terms and other `parameters_P` into `folder`, without intervals. Raises OSError."""
        described = _Described(version=_VERSION, design=self.design, summary=summary)
        coefficients = plain_coefficients(self.design, self._classes, parameters_P)
        _write(described, parameters_P, self.moments_3M, coefficients, folder)

    def has_category(self, column: str, category: str, code: int) -> bool:
        """Whether it has a term of its own, or is the reference. In a column without terms, none is amiss."""
        return category in self._levels[column] or len(self.design.categories[column]) < 2

    def outputs(self, numbers_BM: Array, codes_BC: Array, names: Mapping[str, Mapping[int, str]]) -> Array:
        """For each row: the probabilities of the classes; or a number, a count at an exposure of 1, or the hazard
        relative to the average row."""
        design, rows = self.design, columns_of(numbers_BM, codes_BC, self._features, names)
        means = means_of(design.family, design.matrix(rows) @ self._used_KD.T)
        return np.asarray(means * design.label.deviation + design.label.mean)

    def coefficients(self) -> tuple[list[str], Array, Array]:
        """The names of the terms, their coefficients in the columns' own units, and the intercepts, by output."""
        coefficients_KD = self.design.coefficients(self._used_KD)
        first = int(self.design.family != "cox")
        intercepts_K = coefficients_KD[:, 0] * first
        return [term.name for term in self.design.terms[first:]], coefficients_KD[:, first:], intercepts_K
