"""`load_weights` gives the model that was reported, or refuses and leaves the model alone."""

import contextlib
import copy
import logging
import math
import random
import shutil
from pathlib import Path

import pytest
import torch
from federated.cross_site.test_evaluation import STORED, Member, end, network
from results.test_kept_model import FILE, Site, build
from torch import nn

from p2pcodistill import load_weights
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.errors import ConfigError, RunFolderError
from p2pcodistill.results import model_file, weights
from p2pcodistill.results.fingerprints import are_same, fingerprint_of

KINDS = ("kept", "alone", "consensus")


def random_model(seed):
    """What the script builds before `join`, and which of it is local."""
    rng, model = random.Random(seed), network(seed, width=random.Random(seed).randint(2, 6))
    model[0].requires_grad_(rng.random() < 0.5)
    for index in range(rng.randint(2, 5)):
        shape = rng.choice([(), (5,), (3, 7), (150, 150)])
        tensor = rng.choice(
            [
                lambda shape: torch.randn(shape),
                lambda shape: torch.randn(shape) * (torch.rand(shape) < 0.02),
                lambda shape: torch.randn(shape, dtype=torch.complex64),
                lambda shape: torch.rand(shape) < 0.5,
                lambda shape: torch.randint(1000, shape),
            ]
        )(shape)
        if rng.random() < 0.5 or tensor.dtype == torch.bool:
            model.register_buffer(f"constant{index}", tensor)
        else:
            model.register_parameter(f"frozen{index}", nn.Parameter(tensor, requires_grad=False))
    if rng.random() < 0.5:
        model[1].tied = rng.choice([model[0], model[3]]).weight
    return model, ["3.bias"] * (rng.random() < 0.5)


def change_model(model, rng):
    name, tensor = rng.choice([*model.state_dict().items()])
    part, key, flat = model.get_submodule(name.rpartition(".")[0]), name.rpartition(".")[2], tensor.view(-1)
    first, second = rng.randrange(len(flat)), rng.randrange(len(flat))
    match how := rng.choice(["number", "number", "swap", "zero", "shape", "removed", "buffer", "weight"]):
        case "number":
            flat[first] = ~flat[first] if flat.dtype == torch.bool else flat[first] + 1
        case "swap":
            flat[[first, second]] = flat[[second, first]]
        case "zero":
            flat.zero_()
        case "shape":
            getattr(part, key).data = flat.repeat(2)
        case "removed":
            delattr(part, key)
        case "buffer":
            part.register_buffer("further", torch.ones(3))
        case _:
            part.further = nn.Parameter(torch.ones(3), requires_grad=False)
    return name, how


def change_file(path, rng):
    data = bytearray(path.read_bytes())
    header_end = 8 + int.from_bytes(data[:8], "little")
    place = rng.randrange(*rng.choice([(0, header_end), (header_end, len(data))]))
    match how := rng.choice(["bit", "bit", "zeros", "cut"]):
        case "bit":
            data[place] ^= 1 << rng.randrange(8)
        case "zeros":
            data[place:] = bytes(len(data) - place)
        case _:
            del data[place:]
    path.write_bytes(data)
    return path.name, how, place


@pytest.mark.in_ci("0", "1", "2", "3")
@pytest.mark.parametrize("seed", range(8))
def test_after_any_one_change_the_model_is_the_reported_one_or_is_refused(
    tmp_path, monkeypatch, caplog, seed
):
    monkeypatch.setattr(model_file, "_BASE_BYTES", 0 if seed % 2 else math.inf)
    (start, local), tested = random_model(seed), []

    def test(model):
        tested.append(copy.deepcopy(model.state_dict()))
        return {"size": len(tested)}, 1

    options = {"members": "ab", "local": local, "published": ("all", "trained")[seed // 2 % 2]}
    a = Member(tmp_path, "a", copy.deepcopy(start), test=test, **options).train()
    end(a, Member(tmp_path, "b", copy.deepcopy(start), **options).train())
    reported = dict(zip((each.kind for each in a.codistiller.tested), tested, strict=True))
    (folder := tmp_path / "a").joinpath("baseline").mkdir()
    lone = Site(folder / "baseline", copy.deepcopy(start), is_alone=True)
    lone.model[3].weight.data += 1
    lone.codistiller.step()
    expected = {
        "kept": reported["own"],
        "consensus": reported["consensus"],
        "alone": lone.finish().model.state_dict(),
    }
    files = {path: path.read_bytes() for path in (*folder.glob("*.safetensors"), folder / "baseline" / FILE)}

    rng, num_refused = random.Random(seed), 0
    for trial in range(90):
        which, model, change = KINDS[trial % 3], copy.deepcopy(start), None
        if trial >= 3:
            change = change_model(model, rng) if trial % 2 else change_file(rng.choice([*files]), rng)
        before = copy.deepcopy(model.state_dict())
        caplog.clear()
        try:
            found = load_weights(model, folder, which).state_dict()
        except ConfigError, RunFolderError:
            assert change is not None
            torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
            num_refused += 1
        else:
            spared = local if which == "consensus" and change and change[0] in local else []
            names = (found.keys() | expected[which].keys()) - {*spared}
            torch.testing.assert_close(
                {name: found[name] for name in names},
                {name: expected[which][name] for name in names},
                rtol=0.01,
                atol=0.02,
                msg=lambda why, told=(which, change): f"{told}: {why}",
            )
        for path, data in files.items():
            path.write_bytes(data)
    assert 15 < num_refused < 75


DTYPES = (torch.float32, torch.bfloat16, torch.float16)


@pytest.mark.parametrize("size", [1, 64, 5000, 2**20 + 3])
def test_a_fingerprint_allows_casts_and_last_bits_and_sees_a_single_number(size):
    torch.manual_seed(size)
    tensor = 0.02 * torch.randn(size)
    prints = [fingerprint_of(each.to(dtype)) for each in (tensor, tensor * (1 + 1e-7)) for dtype in DTYPES]
    assert all(are_same(old, new) for old in prints for new in prints)
    for place in {0, size // 2, size - 1}:
        (other := tensor.clone())[place] += 0.05
        assert not any(are_same(prints[0], fingerprint_of(other.to(dtype))) for dtype in DTYPES)
    assert not are_same(prints[0], fingerprint_of(tensor * 1.02))


@pytest.mark.parametrize(
    "make",
    [
        lambda index: torch.full((9, 9), -math.inf).triu(1 + index),
        lambda index: torch.full((9, 9), torch.finfo().min).triu(1 + index),
        lambda index: torch.tensor([1e5 * (1 + index), 1.0]),
        lambda index: torch.tensor([1e-9 * (1 + index)]),
        lambda index: torch.eye(300).roll(index, 0).to_sparse(),
        lambda index: torch.arange(2**21).div(2**20).floor().roll(index * 2**20),
        lambda index: torch.tensor([2**40 + index]),
        lambda index: torch.ones(4).mul(1j**index).to(torch.complex64),
    ],
)
def test_a_fingerprint_tells_odd_tensors_apart(make):
    assert are_same(fingerprint_of(make(0)), fingerprint_of(make(0)))
    assert not are_same(fingerprint_of(make(0)), fingerprint_of(make(1)))


@pytest.mark.parametrize("is_base", [False, True])
def test_a_mean_picture_is_loaded_unless_the_buffers_amount_to_a_base(tmp_path, monkeypatch, is_base):
    if is_base:
        monkeypatch.setattr(model_file, "_BASE_BYTES", 1 << 17)
    model, other = build(), build()
    for each in (model, other):
        each.register_buffer("mean", torch.zeros(224, 224))
    model.mean[28:196, 40:50] = 0.5
    Site(tmp_path, model).train().finish()
    with pytest.raises(ConfigError, match="'mean'") if is_base else contextlib.nullcontext():
        assert load_weights(other, tmp_path).mean.equal(model.mean)
    assert ("mean" in weights.WeightsFile(tmp_path / FILE).names) != is_base


def test_packed_weights_cause_no_refusal(tmp_path):
    model, other = build(), build()
    for value, each in enumerate((model, other)):
        each.packed = nn.Parameter(torch.full((4 + value,), value, dtype=torch.uint8), requires_grad=False)
    other.base.weight = nn.Parameter(torch.zeros(5, 1, dtype=torch.uint8), requires_grad=False)
    Site(tmp_path, model).train().finish()
    assert (load_weights(other, tmp_path).head.weight == 2).all()


def test_non_persistent_buffers_that_were_built_otherwise_are_named(tmp_path, caplog):
    model, other = build(), build()
    for each in (model, other):
        for name in ("counts", "table"):
            each.register_buffer(name, torch.ones(3), persistent=False)
    model.counts += 1
    assert not Site(tmp_path, model).train().finish().said(WorkerWarned)
    load_weights(other, tmp_path)
    assert "non-persistent 'counts'" in caplog.text and "table" not in caplog.text


def test_a_consensus_names_the_local_tensors_that_it_cannot_load_and_what_it_cannot_check(tmp_path, caplog):
    end(*(Member(tmp_path, name, members="ab", local=["3.*"]).train() for name in "ab"))
    (model := network())[3] = nn.Linear(4, 5)
    with caplog.at_level(logging.WARNING):
        load_weights(model, tmp_path / "a", "consensus")
        assert "'3.bias', '3.weight', so these stay" in caplog.text and "threshold" not in caplog.text
        load_weights(network(), shutil.copy(tmp_path / "a/consensus.safetensors", tmp_path))
        assert "and 1 more, so these stay" in caplog.text
    load_weights(network(), tmp_path / "a/cross-site/kept.safetensors")


def test_the_consensus_of_an_earlier_ending_is_not_handed_out_in_silence(tmp_path):
    end(a := Member(tmp_path, "a", members="ab").train(), Member(tmp_path, "b", members="ab").train())
    a.train().codistiller.finish()
    with pytest.raises(RunFolderError, match="earlier-results/1/consensus"):
        load_weights(network(), tmp_path / "a", "consensus")
    load_weights(network(), tmp_path / "a/earlier-results/1", "consensus")
    shutil.move(
        tmp_path / "a/earlier-results/1/consensus.safetensors", tmp_path / "a"
    )  # where 0.12.0 has left it
    with pytest.raises(RunFolderError, match="another ending"):
        load_weights(network(), tmp_path / "a", "consensus")
    load_weights(network(), tmp_path / "a/consensus.safetensors")


def test_nor_is_it_if_the_last_ending_has_left_no_file_at_all(tmp_path):
    end(a := Member(tmp_path, "a", members="ab").train(), Member(tmp_path, "b", members="ab").train())
    a.train().model[0].bias.data.fill_(math.nan)
    a.codistiller.finish()
    earlier = tmp_path / "a/earlier-results/1"  # 0.12.0 has left these in the run folder
    shutil.move(earlier / "consensus.safetensors", tmp_path / "a")
    shutil.move(earlier / FILE, tmp_path / "a/earlier-model.safetensors")
    with pytest.raises(RunFolderError, match="earlier ending"):
        load_weights(network(), tmp_path / "a", "consensus")
    load_weights(network(), tmp_path / "a/consensus.safetensors")


def test_a_copy_of_the_result_may_be_named_like_the_file_of_a_member(tmp_path):
    Site(tmp_path).train().finish()
    path = shutil.copy(tmp_path / FILE, tmp_path / f"model.{'0a' * 16}.safetensors")
    assert (load_weights(build(), path).head.weight == 2).all()


@pytest.mark.filterwarnings("ignore:.*nested tensors")
def test_a_nested_tensor_that_is_no_part_of_the_state_does_not_matter(tmp_path):
    model, cache = build(), torch.nested.nested_tensor([torch.ones(2), torch.ones(3)])
    model.register_buffer("cache", cache, persistent=False)
    Site(tmp_path, model).train().finish()
    assert (load_weights(build(), tmp_path).head.weight == 2).all()


@pytest.mark.parametrize(
    ("make", "path"),
    [
        (network, STORED / "consensus.safetensors"),
        (network, STORED / "cross-site/kept.safetensors"),
        (network, min(STORED.glob("cross-site/members/*"))),
        (build, Path(__file__).with_name("stored-kept.safetensors")),
        (build, Path(__file__).with_name("stored-fingerprints.safetensors")),
    ],
    ids=["consensus of 0.8.0", "own weights of 0.8.0", "a member of 0.8.0", "0.9.0", "with fingerprints"],
)
def test_stored_files_load_and_are_checked(tmp_path, make, path):
    state = load_weights(make(), path).state_dict()
    assert all(state[name].equal(each.tensor()) for name, each in weights.WeightsFile(path).tensors.items())
    (tmp_path / path.name).write_bytes(path.read_bytes()[:-1] + b"\x11")
    with pytest.raises(RunFolderError, match="damaged"):
        load_weights(make(), tmp_path / path.name)
    if make is build:
        with pytest.raises(ConfigError, match=r"frozen 'base\.weight'"):
            load_weights(build(base=1.1), path)
