"""Checks each model with which a site ends against the sparse steps as they were written, without sums or checkpoints."""

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.federated.global_model.sparse import sides, steps
from p2pcodistill.federated.global_model.sparse.coding import decode_body

SPARSE = {"density": 0.1, "serves_checkpoints": True}
"""With these keys, logs are pruned to eight intervals."""

also_sparse = pytest.mark.parametrize("steps", ["dense", "sparse"], indirect=True)
"""Runs a test with each kind of the fixture `steps`."""
sparse_in_soak = pytest.mark.parametrize(
    "steps", ["dense", pytest.param("sparse", marks=pytest.mark.soak)], indirect=True
)


@contextlib.contextmanager
def audited() -> Iterator[list[str]]:
    """A final model has to be the start plus, once each, the steps that lead to the versions that it counts.
    These have to be all of a member's steps that it has not discarded. Yields the sites that have passed."""
    written: dict[bytes, Any] = {}
    passed: list[str] = []
    discarded: set[tuple[str, int]] = set()
    reverted = sides.reverted
    write_entry = steps.write_entry
    finish = GlobalModel.finish

    def write(*arguments: Any) -> Any:
        entry, frames = write_entry(*arguments)
        if entry.has_step:
            written[entry.tip.id] = entry.parent.id, entry.metadata, entry.bodies
        return entry, frames

    def discard(own: Any, kept: Any) -> Any:
        discarded.update(
            (own.history.line, 1 + each) for each in range(kept.num_exchanges, own.num_exchanges)
        )
        return reverted(own, kept)

    def finish_and_check(model: GlobalModel, *arguments: Any) -> Any:
        if (is_done := finish(model, *arguments)) and model._config.density:
            _check(model, written, discarded)
            passed.append(model._roster.site)
        return is_done

    with (
        mock.patch.object(steps, "write_entry", write),
        mock.patch.object(sides, "reverted", discard),
        mock.patch.object(GlobalModel, "finish", finish_and_check),
    ):
        yield passed


def _check(model: GlobalModel, written: dict[bytes, Any], discarded: set[tuple[str, int]]) -> None:
    member = model._coordinator.member
    layout = member.origin.layout
    expected = layout.split(member.origin.weights_N[0 : layout.num_weights].double())
    for name, counted in member.vetting.metadata_of.items():
        step_id = member.known.cursors[name].tip.id
        exchanges = {number for line, number in discarded if line == counted.history.line}
        while step_id:
            step_id, metadata, bodies = written[step_id]
            exchanges.add(metadata.num_exchanges)
            for index, body in bodies.items():
                tensors = [expected[key].view(-1).numpy() for key in layout.fragments[index]]
                for tensor, change in zip(tensors, decode_body(body, [*map(len, tensors)]), strict=True):
                    tensor[change.where] += change.multiples.astype(np.float64) * change.size / 2**24
        assert exchanges == {*range(1, counted.num_exchanges + 1)}, name
    for key, weights in model._part.module.named_parameters():
        torch.testing.assert_close(weights.detach(), expected[key].to(weights.dtype))
