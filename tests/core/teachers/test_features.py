"""`join(features=...)` refuses sites whose inputs mean something else."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch
from torch import nn

import p2pcodistill
from p2pcodistill.assembly.joining import check_options
from p2pcodistill.core.checkpoint.snapshot import Schema
from p2pcodistill.errors import ConfigError, SchemaMismatchError

NAMES = ["age", "größe", "pulse"]


def schema(features: Any, **options: Any) -> Schema:
    check_options({"features": features}, "a trainer")
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2))
    return p2pcodistill.join(model, features=features, **options).context.teachers.student.schema()


@pytest.mark.parametrize(
    "kind", [tuple, iter, np.array, pd.Index, lambda _: ["\ufeffage", " gro\u0308ße", "pulse\r"]]
)
def test_the_same_names_agree_however_they_come(kind: Any) -> None:
    schema(NAMES).check(schema(kind(NAMES)))


@pytest.mark.parametrize(
    ("theirs", "why"),
    [(NAMES[::-1], "same order"), (["age", "sex", "pulse"], "same names"), (None, "features=")],
)
def test_others_are_refused_unless_the_first_layer_is_local(theirs: list[str] | None, why: str) -> None:
    for local in ([], ["1.*"]):
        with pytest.raises(SchemaMismatchError, match=why):
            schema(NAMES, local=local).check(schema(theirs, local=local))
    schema(NAMES, local=["0.*"]).check(schema(theirs, local=["0.*"]))


def test_no_name_travels() -> None:
    assert "pulse" not in repr(schema(NAMES))


@pytest.mark.parametrize("given", [3, "age", {*NAMES}, torch.zeros(4, 3), np.zeros((4, 3))])
def test_what_is_no_list_of_names_is_refused(given: Any) -> None:
    with pytest.raises(ConfigError, match="features="):
        schema(given)
