"""`site().partition` divides one data set among the sites."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pytest
import torch

from p2pcodistill.assembly.this_site import Site
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.comparison.dealing import Dealing, Unit, deal

LABELS = [index % 12 for index in range(1203)]
SITE = Site("a", 0, 4, 7, Path())


def parts(labels: Any = LABELS, site: Site = SITE, **options: Any) -> list[list[int]]:
    return [replace(site, number=number).partition(labels, **options) for number in range(site.num_sites)]


@pytest.mark.parametrize(("dirichlet", "least", "most"), [(None, 0.0, 0.15), (0.1, 0.25, 1.0)])
def test_the_parts_cover_the_data_once_and_have_the_skew_that_was_asked_for(
    dirichlet: float | None, least: float, most: float
) -> None:
    found = parts(dirichlet=dirichlet)
    assert sorted(index for part in found for index in part) == [*range(len(LABELS))]
    top_share = fmean(max(Counter(LABELS[index] for index in part).values()) / len(part) for part in found)
    assert least < top_share < most
    assert found != parts(site=replace(SITE, seed=8), dirichlet=dirichlet)
    assert replace(SITE, number=4, only_tests=True).partition(LABELS, dirichlet=dirichlet) == []


def test_the_container_of_the_labels_does_not_matter() -> None:
    tensor = torch.tensor(LABELS)
    for labels in (tensor, tensor.float(), tensor[:, None], [*tensor], np.array(LABELS), [*map(str, LABELS)]):
        assert SITE.partition(labels, dirichlet=0.5) == SITE.partition(LABELS, dirichlet=0.5)


def test_compare_gives_the_sites_the_same_examples() -> None:
    units = [Unit([{"index": index}], str(label)) for index, label in enumerate(LABELS)]
    dealt = deal(units, Dealing(4, 0.5, seed=SITE.seed), keeps_test=False).values()
    assert [[row["index"] for row in (*of.validation, *of.train)] for of in dealt] == parts(dirichlet=0.5)


def test_many_sites_with_few_examples_each_get_some() -> None:
    assert all(parts(site=replace(SITE, num_sites=64), dirichlet=0.5))


@pytest.mark.parametrize(
    ("labels", "dirichlet", "named"),
    [
        (1203, None, "label of each example"),
        ([0, 1], None, "2 labels for 4 sites"),
        (LABELS, 0, "above 0"),
        (LABELS, "0.5", "above 0"),
        (torch.linspace(0.1, 0.9, 99), 0.5, "bin continuous targets"),
        (torch.eye(50), 0.5, "class indices"),
        ([0] * 99, 0.001, "larger dirichlet"),
    ],
)
def test_what_cannot_be_divided_is_refused(labels: Any, dirichlet: Any, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        SITE.partition(labels, dirichlet=dirichlet)
