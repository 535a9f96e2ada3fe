"""Deals the rows of a table to sites, and sets some of each site's aside for validation and for the test."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import numpy as np

from p2pcodistill.assembly.partition import dirichlet_partition
from p2pcodistill.errors import ConfigError, DataError

Row: TypeAlias = dict[str, Any]
MAX_SITES = 64
MIN_SITE_UNITS = 10
MAX_VALIDATION_ROWS = 256
"""Of all sites together. They only serve the learning curves, so more would be lost to training for nothing."""
_TEST_SHARE, _VALIDATION_SHARE = 0.2, 0.1


@dataclass(frozen=True, slots=True)
class Unit:
    """Rows that stay together, such as those of one patient. `is_test` is None unless the table says so."""

    rows: list[Row]
    label: str = ""
    site: str = ""
    is_test: bool | None = None


@dataclass(frozen=True, slots=True)
class Dealing:
    """How to deal: by the units' own `site`, by a Dirichlet draw over `num_sites` for each label, or by `sizes`."""

    num_sites: int = 4
    alpha: float | None = None
    sizes: Sequence[int] = ()
    seed: int = 0
    max_units: int | None = None
    """Deal only this many units, chosen at random."""


@dataclass(slots=True)
class SitePartition:
    """The rows of one site. `label` is its value in the table, if it has one."""

    label: str = ""
    train: list[Row] = field(default_factory=list)
    validation: list[Row] = field(default_factory=list)
    test: list[Row] = field(default_factory=list)


def deal(units: Sequence[Unit], dealing: Dealing, *, keeps_test: bool) -> dict[str, SitePartition]:
    """The rows of each site, by its name. Without `keeps_test`, the test data come from elsewhere. Raises UserError."""
    random = np.random.default_rng(dealing.seed)
    shuffled = [units[index] for index in random.permutation(len(units))[: dealing.max_units].tolist()]
    if dealing.sizes:
        parts = _numbered(_by_sizes(shuffled, dealing.sizes))
    elif dealing.alpha is not None:
        parts = _numbered(_by_dirichlet(shuffled, dealing.num_sites, dealing.alpha, random))
    else:
        parts = _by_site(shuffled)
    if not 2 <= len(parts) <= MAX_SITES:
        raise DataError(f"a comparison needs 2 to {MAX_SITES} sites, and there are {len(parts)}")
    share = min(
        _VALIDATION_SHARE,
        MAX_VALIDATION_ROWS / sum(len(unit.rows) for part in parts.values() for unit in part),
    )
    return {name: _split(name, part, share, keeps_test=keeps_test) for name, part in parts.items()}


def _numbered(parts: Sequence[list[Unit]]) -> dict[str, list[Unit]]:
    return {f"site{index}": part for index, part in enumerate(parts)}


def _by_site(units: Sequence[Unit]) -> dict[str, list[Unit]]:
    by_value: dict[str, list[Unit]] = defaultdict(list)
    for unit in units:
        by_value[unit.site].append(unit)
    parts: dict[str, list[Unit]] = {}
    for number, value in enumerate(sorted(by_value)):
        name = re.sub(r"[^A-Za-z0-9_.-]+", "-", value).strip("-_.")[:40] or "site"
        parts[f"{name}-{number}" if name.lower() in map(str.lower, parts) else name] = by_value[value]
    return parts


def _by_sizes(units: Sequence[Unit], sizes: Sequence[int]) -> list[list[Unit]]:
    parts: list[list[Unit]] = []
    remaining = iter(units)
    for size in sizes:
        parts.append([])
        while size > 0:
            if (unit := next(remaining, None)) is None:
                num_rows = sum(len(unit.rows) for unit in units)
                raise ConfigError(
                    f"--sizes asks for {sum(sizes)} rows, and there are {num_rows}: choose smaller sizes"
                )
            parts[-1].append(unit)
            size -= len(unit.rows)
    return parts


def _by_dirichlet(
    units: Sequence[Unit], num_sites: int, alpha: float, random: np.random.Generator
) -> list[list[Unit]]:
    parts = dirichlet_partition([unit.label for unit in units], num_sites, alpha, random, MIN_SITE_UNITS)
    if parts is None:
        raise ConfigError(
            f"no draw gave every site {MIN_SITE_UNITS} rows: take fewer --sites, or a larger --dirichlet"
        )
    return [[units[index] for index in part] for part in parts]


def _split(name: str, units: Sequence[Unit], validation_share: float, *, keeps_test: bool) -> SitePartition:
    if len(units) < MIN_SITE_UNITS:
        raise DataError(
            f"the site {name} has only {len(units)} rows or groups, and needs {MIN_SITE_UNITS}: leave it out"
        )
    num_test = round(_TEST_SHARE * len(units)) if keeps_test else 0
    are_test = [
        index < num_test if unit.is_test is None else unit.is_test for index, unit in enumerate(units)
    ]
    num_validation = max(1, round(validation_share * are_test.count(False)))
    rows = SitePartition(units[0].site)
    for unit, is_test in zip(units, are_test, strict=True):
        if is_test:
            rows.test += unit.rows
        elif num_validation:
            rows.validation += unit.rows
            num_validation -= 1
        else:
            rows.train += unit.rows
    if not rows.train or (keeps_test and not rows.test):
        raise DataError(
            f"the site {name} has no {'test' if rows.train else 'training'} rows: check --split-column"
        )
    return rows
