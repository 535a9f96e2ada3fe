"""Saved models predict on data frames what the commands predict on files."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from helpers.archives import unpack
from helpers.wording import Naming
from transformers.utils import logging as library

import p2pcodistill
from p2pcodistill.cli.commands import main
from p2pcodistill.errors import ConfigError, DataError

STORED = Path(__file__).parents[1] / "training/tasks/text_classification/stored/69f0b65.tar.xz"


def test_a_classifier_of_texts_predicts_on_a_frame_as_on_its_file(tmp_path: Path) -> None:
    unpack(STORED, tmp_path)
    notes = pd.read_csv(tmp_path / "notes.csv")
    arguments = [str(tmp_path / name) for name in ("model", "notes.csv")]
    assert main(["predict", *arguments, "--out", str(tmp_path / "out.csv")]) == 0
    expected = pd.read_csv(tmp_path / "out.csv")

    library.set_verbosity_warning()
    chance = torch.get_rng_state()
    model = p2pcodistill.load_model(tmp_path / "model")
    assert model.predict(notes).tolist() == expected["prediction"].tolist()
    columns = [f"probability_{name}" for name in model.classes_]
    np.testing.assert_allclose(model.predict_proba(notes), expected[columns], atol=1e-6)
    assert model.evaluate(notes)["accuracy"].value == (expected["prediction"] == notes["label"]).mean()
    assert library.get_verbosity() == library.WARNING
    assert torch.equal(torch.get_rng_state(), chance)

    with_gap = pd.DataFrame({"text": [None, notes["text"][0]]})
    assert model.predict(with_gap).tolist() == [None, expected["prediction"][0]]
    assert np.isnan(model.predict_proba(with_gap)[0]).all()
    with pytest.raises(DataError, match=r"^data has no column 'text'"):
        model.predict(notes[["label"]])
    with pytest.raises(ConfigError, match="only an exact regression"):
        model.coefficients()


def test_a_table_model_speaks_of_a_frame_as_pandas_does(caplog: pytest.LogCaptureFixture) -> None:
    model = p2pcodistill.load_model(Path(__file__).parents[1] / "training/tasks/table/stored-model")
    frame = pd.DataFrame(
        {"ph": [7.4, None], "Platelets": [250, None], "smokes": [True, None], "ward": ["north", None]}
    )
    assert len(model.predict(frame)) == 2
    assert caplog.text == Naming("1 row(s)", "no value")
    with pytest.raises(DataError, match=r"^'Platelets' is the index .* reset_index\(\)"):
        model.predict(frame.set_index("Platelets"))
    with pytest.raises(DataError, match=r"iloc\[1\]: .*'ph'"):
        model.predict(frame.assign(ph=[7.4, "low"]))
