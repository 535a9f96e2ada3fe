"""Checks each model with which a site ends against the sparse steps as they were written, without sums or checkpoints."""

import contextlib
from collections.abc import Iterator
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch

from p2pcodistill.federated.global_model.collaboration import GlobalModel
from p2pcodistill.federated.global_model.sparse import steps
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
    write_entry = steps.write_entry
    finish = GlobalModel.finish

    def write(*arguments: Any) -> Any:
        entry, frames = write_entry(*arguments)
        if entry.has_step:
            written[entry.tip.id] = entry.parent.id, entry.metadata, entry.bodies
        return entry, frames

    def finish_and_check(model: GlobalModel, *arguments: Any) -> Any:
        if (is_done := finish(model, *arguments)) and model._config.density:
            _check(model, written)
            passed.append(model._roster.site)
        return is_done

    with (
        mock.patch.object(steps, "write_entry", write),
        mock.patch.object(GlobalModel, "finish", finish_and_check),
    ):
        yield passed


def _check(model: GlobalModel, written: dict[bytes, Any]) -> None:
    member = model.syncer.coordinator.member
    layout = member.origin.layout
    expected = layout.split(member.origin.weights_N[0 : layout.num_weights].double())
    for name, counted in member.vetting.metadata_of.items():
        step_id = member.known.cursors[name].tip.id
        exchanges = set()
        while step_id:
            step_id, metadata, bodies = written[step_id]
            exchanges.add(metadata.num_exchanges)
            for index, body in bodies.items():
                tensors = [expected[key].view(-1).numpy() for key in layout.fragments[index]]
                for tensor, change in zip(tensors, decode_body(body, [*map(len, tensors)]), strict=True):
                    tensor[change.where] += change.multiples.astype(np.float64) * change.size / 2**24
        reverts = dict(counted.history.reverts.get(name, ()))
        number = counted.num_exchanges
        while number:
            assert number in exchanges or number in reverts, name
            exchanges.discard(number)
            number = reverts.get(number, number - 1)
        assert not exchanges, name
    for key, weights in model._replica.part.module.named_parameters():
        torch.testing.assert_close(weights.detach(), expected[key].to(weights.dtype))
