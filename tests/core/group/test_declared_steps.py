"""The ranks' agreement on `num_steps` keeps a length of 0 apart from none."""

import contextlib

import pytest
from torch import nn

import p2pcodistill
from p2pcodistill.errors import ConfigError


def test_a_script_without_a_length_only_teaches(spec, launch):
    launch(spec)
    with contextlib.closing(p2pcodistill.join(nn.Linear(2, 2))) as codistiller:
        codistiller.finish()
        assert codistiller.ending.is_finished


def test_a_script_whose_loader_has_no_batch_fails(spec, launch):
    launch(spec)
    with (
        pytest.raises(ConfigError, match="without any step"),
        contextlib.closing(p2pcodistill.join(nn.Linear(2, 2), num_steps=0)) as codistiller,
    ):
        codistiller.finish()
