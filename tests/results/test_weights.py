"""Files of weights are written and read piece by piece, and have the bytes and digests that they had in 0.9.0."""

import contextlib
from pathlib import Path

import pytest
import safetensors.torch
import torch

from p2pcodistill.core.distributed.full_tensors import PIECE_ELEMENTS, LazyFullTensor
from p2pcodistill.errors import MalformedError
from p2pcodistill.results import weights
from p2pcodistill.results.weights import WeightsFile, WeightsHeader

HEADER = WeightsHeader(digest="0", run='ä "\\ \n')


def tensors_of_all_types():
    """Those that the installed library can write."""
    generator, tensors = torch.Generator().manual_seed(0), {}
    for dtype in {each for each in vars(torch).values() if isinstance(each, torch.dtype)}:
        tensor = torch.randint(2, (3, 16), dtype=torch.uint8, generator=generator).view(dtype)
        with contextlib.suppress(KeyError, safetensors.SafetensorError):
            safetensors.torch.save({"": tensor})
            tensors[str(dtype)] = tensor
    return tensors


def test_a_file_has_the_bytes_that_the_library_writes(tmp_path):
    tensors = tensors_of_all_types() | {
        'ö"\n\x1f\x7f\U0001f600': torch.zeros(0, 2),
        "\uffff": torch.tensor(3.0),
        "long": torch.arange(2 * PIECE_ELEMENTS + 2.0).view(2, -1),
    }
    assert len(tensors) > 18
    weights.save(tensors, HEADER, tmp_path / "file")
    file = weights.WeightsFile(tmp_path / "file")
    metadata = {"p2pcodistill": HEADER.model_dump_json(exclude_defaults=True)}
    assert file.path.read_bytes() == safetensors.torch.save(tensors, metadata)
    assert {name: (each.dtype, each.shape) for name, each in file.tensors.items()} == {
        name: (each.dtype, each.shape) for name, each in tensors.items()
    }
    assert weights.digest_of(file.tensors.items()) == weights.digest_of(sorted(tensors.items()))


def test_a_stored_file_is_written_again_bit_for_bit(tmp_path):
    stored = WeightsFile(Path(__file__).with_name("stored-kept.safetensors"))
    header = stored.header.model_copy(update={"digest": "0"})
    weights.save(stored.tensors, header, tmp_path / "file", with_digest=True)
    again = weights.WeightsFile(tmp_path / "file")
    assert again.header.digest == stored.header.digest and again.path.read_bytes() == stored.path.read_bytes()


def test_views_and_wide_complex_numbers_come_back(tmp_path):
    numbers = torch.randn(4, 3, dtype=torch.complex128)
    tensors = {"conjugate": numbers.conj(), "turned": numbers.real.T, "one": numbers.real[1:2, 0]}
    weights.save(tensors, HEADER, tmp_path / "file")
    file = weights.WeightsFile(tmp_path / "file")
    assert all(file.tensors[name].tensor().equal(each) for name, each in tensors.items())


def test_each_number_is_read_once_and_in_bounded_pieces(tmp_path):
    sizes = []

    def read(start, stop):
        sizes.append(stop - start)
        return torch.zeros(stop - start, dtype=torch.uint8)

    weights.save(
        {"a": LazyFullTensor(torch.uint8, (3, PIECE_ELEMENTS), read)},
        HEADER,
        tmp_path / "a",
        with_digest=True,
    )
    assert sizes == 3 * [PIECE_ELEMENTS]


def test_a_file_that_changes_while_it_is_read_is_refused(tmp_path):
    weights.save({"a": torch.ones(4)}, HEADER, tmp_path / "file")
    file = weights.WeightsFile(tmp_path / "file")
    file.path.write_bytes(file.path.read_bytes()[:-1])
    with pytest.raises(MalformedError, match="cut off"):
        file.tensors["a"].tensor()
    weights.save({"a": torch.zeros(4)}, HEADER, file.path)
    with pytest.raises(MalformedError, match="replaced"):
        file.tensors["a"].tensor()
