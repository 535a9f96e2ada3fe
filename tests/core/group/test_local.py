"""`codistillation.local` of the site's file reaches a script that the node launches, and a job."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from torch import nn

import p2pcodistill
from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.group import joining
from p2pcodistill.core.group.job.attach import Attachment
from p2pcodistill.errors import ConfigError


class ConnectedError(Exception):
    """Ends `join` with the schema of what the ranks would send."""


def join(spec: GroupSpec, pattern: str, link: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """As a job, if it has a `link`."""

    def connect(_: Any, *, schema: Any, **__: Any) -> None:
        raise ConnectedError(sorted(schema.tensors))

    spec = spec.model_copy(update={"codistillation": CodistillationConfig(local=[pattern])})
    monkeypatch.setattr(joining, "GroupExchange", connect)
    monkeypatch.setattr(joining, "read_launch", lambda _: None if link else spec)
    monkeypatch.setattr(joining, "_join_once", lambda _: None)
    monkeypatch.setattr(joining, "is_in_job", lambda: bool(link))
    monkeypatch.setattr(joining, "attach", lambda *_: Attachment(spec, link, None))
    p2pcodistill.join(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), local=["0.bias"])


@pytest.mark.parametrize("is_job", [False, True])
def test_the_patterns_of_file_and_script_add_up(
    is_job: bool, spec: GroupSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConnectedError) as told:
        join(spec, "1.*", mock.Mock() if is_job else None, monkeypatch)
    assert told.value.args[0] == ["0.weight"]


def test_a_job_whose_model_the_file_does_not_fit_leaves_its_node(
    spec: GroupSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match=r"'head\.\*' matches no tensor"):
        join(spec, "head.*", link := mock.Mock(), monkeypatch)
    assert "codistillation.local" in link.close.call_args.args[1]
