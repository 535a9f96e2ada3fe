"""A private site: what its loop may not do, and how it goes on after a crash."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from federated.privacy.clinics import PLAN, TABLE, Alone, Run, join_alone, make_ledger, site_table
from torch import Tensor, nn

import p2pcodistill
from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.core.telemetry.training_events import Evaluated, WorkerWarned
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.events import GlobalModelFinished, GlobalModelJoined
from p2pcodistill.federated.privacy.chance import Units
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.federated.privacy.gradients import RowGradients
from p2pcodistill.federated.privacy.ledger import read_ledger
from p2pcodistill.training.trainer.home.after_run import finish_at_home
from p2pcodistill.training.trainer.loop import Training

FAST = {"num_steps": 20, "learning_rate": 0.3}


def test_a_loop_ends_with_its_budget_and_cannot_go_on(tmp_path: Path) -> None:
    spec = make_ledger(tmp_path)
    site = Alone(spec).train()
    assert site.codistiller.num_steps == read_ledger(spec.ledger).num_charged == PLAN.num_steps
    for launch in (site, Alone(spec)):
        assert not launch.private.has_steps_left
        with pytest.raises(ConfigError, match=r"20 steps .* spent"):
            launch.private.backward()


def test_an_empty_batch_is_a_step_with_noise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Units, "draw", lambda *_: torch.zeros(0, dtype=torch.int64))
    site = Alone(make_ledger(tmp_path))
    assert site.private.backward().isfinite()
    assert all(parameter.grad.all() for parameter in site.model.parameters())


def add_a_plain_gradient(site: Alone) -> None:
    site.model.eval()
    site.private.backward()
    site.losses(torch.arange(5)).sum().backward()
    site.optimizer.step()


def step_twice(site: Alone) -> None:
    site.step()
    site.optimizer.step()


def use_a_closure(site: Alone) -> None:
    site.private.backward()
    site.optimizer.step(lambda: site.losses(torch.arange(5)).sum().backward())


def write_weights(site: Alone) -> None:
    site.model[0].weight.data[0] = site.inputs_NF[0]
    site.codistiller.finish()


def save_written_weights(site: Alone) -> None:
    site.model[0].weight.data[0] = site.inputs_NF[0]
    site.codistiller.state_dict()  # the next launch would publish its progress


def use_another_optimizer(site: Alone) -> None:
    site.losses(torch.arange(5)).sum().backward()
    torch.optim.SGD(site.model.parameters(), lr=0.1).step()
    site.step()


def update_running_statistics(site: Alone) -> None:
    site.model(site.inputs_NF)
    site.codistiller.step()


@pytest.mark.parametrize(
    ("misuse", "why"),
    [
        (add_a_plain_gradient, "and no other"),
        (step_twice, "and no other"),
        (use_a_closure, "and no other"),
        (write_weights, "'0.weight' has been changed"),
        (save_written_weights, "'0.weight' has been changed"),
        (use_another_optimizer, "has been changed"),
        (update_running_statistics, "'1.running_mean' has been changed"),
    ],
)
def test_nothing_but_a_charged_step_may_change_the_model(
    tmp_path: Path, misuse: Callable[[Alone], None], why: str
) -> None:
    model = nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2).requires_grad_(False))
    site = Alone(make_ledger(tmp_path), model)
    site.step()
    assert model.training and not model[1].running_mean.any()
    with pytest.raises(ConfigError, match=why):
        misuse(site)


class Centred(nn.Module):
    def forward(self, inputs_BF: Tensor) -> Tensor:
        return inputs_BF - inputs_BF.mean(0)


class Noisy(nn.Module):
    def forward(self, inputs_BF: Tensor) -> Tensor:
        return inputs_BF + torch.randn_like(inputs_BF)


class SlightlyCentred(nn.Module):
    """Over a whole batch, what one row does to each of the others would add up to several clip norms."""

    def forward(self, inputs_BF: Tensor) -> Tensor:
        return inputs_BF - 0.02 * inputs_BF.mean(0)


@pytest.mark.parametrize(
    ("layers", "why"),
    [
        ([Centred(), nn.Linear(4, 2)], "other rows"),
        ([SlightlyCentred(), nn.Linear(4, 2)], "other rows"),
        ([Noisy(), nn.Linear(4, 2)], "nor on chance"),
        (
            [nn.BatchNorm1d(4, affine=False, track_running_stats=False), nn.Linear(4, 2)],
            "neither on other rows",
        ),
        ([nn.BatchNorm1d(4), nn.Linear(4, 2)], "'0' .* row by row"),
        ([nn.LSTM(4, 2)], "use DPLSTM"),
        (
            [
                nn.Flatten(0),
                nn.Unflatten(0, (-1, 2)),
                nn.Linear(2, 1),
                nn.Flatten(0),
                nn.Unflatten(0, (-1, 2)),
            ],
            "first axis",
        ),
    ],
)
def test_a_model_whose_rows_are_not_independent_is_refused_before_any_step(
    tmp_path: Path, layers: list[nn.Module], why: str
) -> None:
    spec = make_ledger(tmp_path)
    with pytest.raises(ConfigError, match=why):
        Alone(spec, nn.Sequential(*layers))
    assert read_ledger(spec.ledger).num_charged == 0


def test_one_row_at_a_time_needs_no_rows_on_the_first_axis_and_leaves_no_influence(tmp_path: Path) -> None:
    spec = make_ledger(tmp_path)
    model = nn.Sequential(nn.Flatten(0), nn.Unflatten(0, (-1, 2)), nn.Linear(2, 1), nn.Flatten(0))
    model.append(nn.Unflatten(0, (-1, 2)))
    for layers in (model, nn.Sequential(Centred(), nn.Linear(4, 2))):
        with pytest.raises(ConfigError, match=r"set privacy\.max_rows_at_once = 1"):
            Alone(spec, layers)
        Alone(spec.model_copy(update={"max_rows_at_once": 1}), layers).step()
    with pytest.raises(ConfigError, match=r"nor on chance \(random augmentation\)$"):
        Alone(spec.model_copy(update={"max_rows_at_once": 1}), nn.Sequential(Noisy(), nn.Linear(4, 2)))


def test_one_row_at_a_time_trains_the_attention_of_pytorch(tmp_path: Path) -> None:
    spec = make_ledger(tmp_path)
    attention = nn.TransformerEncoderLayer(2, 2, 4, batch_first=True)
    model = nn.Sequential(nn.Unflatten(1, (2, 2)), attention, nn.Flatten())
    with pytest.raises(ConfigError, match="DPMultiheadAttention"):
        Alone(spec, model)
    Alone(spec.model_copy(update={"max_rows_at_once": 1}), model).step()
    losses = Alone(spec.model_copy(update={"max_rows_at_once": 1}), model).losses
    sum_N, _ = RowGradients(model, [attention.self_attn.in_proj_weight], losses, 1).clipped_sum(
        torch.arange(2), 1.0
    )
    assert sum_N.any()


@pytest.mark.parametrize("edge_pixels", [1, 5])
def test_pictures_with_their_channels_last_have_the_gradients_of_single_rows(edge_pixels: int) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 4, 3, padding=1), nn.Tanh(), nn.Conv2d(4, 2, 3, padding=1))
    model.to(memory_format=torch.channels_last)
    images_NCHW = torch.randn(6, 3, edge_pixels, edge_pixels)

    def losses(rows_B: Tensor) -> Tensor:
        return model(images_NCHW[rows_B].to(memory_format=torch.channels_last)).square().sum((1, 2, 3))

    together_N, alone_N = (
        RowGradients(model, [*model.parameters()], losses, max_rows)
        .clipped_sum(torch.arange(6), 1.0)[0]
        .float()
        for max_rows in (6, 1)
    )
    torch.testing.assert_close(together_N, alone_N)


def test_the_last_row_is_tried_since_the_longest_may_change_how_others_are_computed(tmp_path: Path) -> None:
    model = nn.Linear(1, 1)
    with pytest.raises(ConfigError, match="row alone"):
        Alone(
            make_ledger(tmp_path),
            model,
            lambda rows_B: model(torch.ones(len(rows_B), 1))[:, 0] * (1 + (99 in rows_B)),
        )


def test_statistics_of_the_batch_are_refused_even_if_the_tried_rows_do_not_show_them(tmp_path: Path) -> None:
    alike_NFT = torch.randn(1, 4, 9).repeat(100, 1, 1)
    norm = nn.BatchNorm1d(4, affine=False, track_running_stats=False)
    model = nn.Sequential(norm, nn.Flatten(), nn.Linear(36, 1))
    with pytest.raises(ConfigError, match=r"'0' .* statistics"):
        Alone(make_ledger(tmp_path), model, lambda rows_B: model(alike_NFT[rows_B])[:, 0])


@pytest.mark.parametrize("is_coupled", [False, True])
def test_a_row_that_is_not_finite_hides_no_influence_on_others(tmp_path: Path, is_coupled: bool) -> None:
    inputs_NF = torch.randn(100, 4)
    inputs_NF[0] = torch.nan
    model = nn.Sequential(Centred() if is_coupled else nn.Identity(), nn.Linear(4, 1))
    with pytest.raises(ConfigError, match="neither on other rows") if is_coupled else nullcontext():
        Alone(make_ledger(tmp_path), model, lambda rows_B: model(inputs_NF[rows_B])[:, 0])


def test_rounding_in_bfloat16_is_not_taken_for_an_influence(tmp_path: Path) -> None:
    torch.manual_seed(0)
    model, inputs_NF = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)), torch.randn(100, 4)

    def losses(rows_B: Tensor) -> Tensor:
        rounding = 1.01 if len(rows_B) > 1 else 1.0  # as by kernels that differ with the size of the batch
        with torch.autocast("cpu", torch.bfloat16):
            return model(inputs_NF[rows_B])[:, 0].float() * rounding

    Alone(make_ledger(tmp_path), model, losses).step()


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"private": None}, "script .* without it"),
        ({"privacy": None}, "private= needs a node"),
        ({"optimizer": None}, "pass the optimizer"),
        ({"strategies": [Strategy()]}, "strategies= is not covered"),
        ({"rows": {"units": [*range(100)]}}, "protects each 'row'"),
        ({"rows": {"units": [1.0, float("nan")]}}, "row 1 has none"),
        ({"losses": lambda rows_B: torch.zeros(())}, "one loss for each row"),
    ],
)
def test_a_script_that_does_not_fit_the_sites_file_is_refused(tmp_path: Path, options: Any, why: str) -> None:
    with pytest.raises(ConfigError, match=why):
        Alone(make_ledger(tmp_path), **options)


def test_what_a_script_says_of_its_size_and_classes_stays_at_home(tmp_path: Path) -> None:
    site = Alone(make_ledger(tmp_path), rows={"num_rows": 31}, weight=31, class_counts=[30, 1])
    site.step()
    assert GlobalModelJoined([], PLAN.num_units, False) in site.events
    assert any(isinstance(event, WorkerWarned) and "there are 31" in event.why for event in site.events)


def test_a_ledger_from_a_backup_or_with_less_noise_is_refused(tmp_path: Path) -> None:
    spec = make_ledger(tmp_path)
    backup = spec.ledger.read_text()
    state = Alone(spec).train().codistiller.state_dict()
    spec.ledger.write_text(backup)
    with pytest.raises(ConfigError, match=r"20 steps .* ledger .* 0"):
        Alone(spec).codistiller.load_state_dict(state)
    spec.ledger.write_text(backup[: backup.index('"noise_multiplier"')] + '"noise_multiplier":1.0}\n')
    with pytest.raises(ConfigError, match="too low for its epsilon"):
        Alone(spec)


@pytest.mark.parametrize(("fault", "at_step"), [("kill", 19), ("leave", 14), ("replace", 15)])
def test_after_a_crash_a_site_spends_what_is_left_and_all_end_with_one_model(
    tmp_path: Path, fault: str, at_step: int
) -> None:
    tables = [
        site_table(tmp_path, "north", seed=1, training=FAST),
        site_table(tmp_path, "south", seed=2, training=FAST),
        site_table(tmp_path, "west", seed=3, training=FAST, privacy=None),
    ]
    faults = [{"kind": fault, "sites": ("north",), "at_step": at_step}]
    faults += [] if fault == "replace" else [{"kind": "restart", "sites": ("north",), "at_s": 5.0}]
    run = Run(tmp_path, tables, faults)
    charged = [event.num_charged for event in run.of(PrivacySpent, "north")]
    num_launches = (
        3 if fault == "replace" else 2
    )  # a new machine launches again once it has its contribution back
    assert charged == sorted(charged) and charged[-1] == 20 and len(charged) == 20 + num_launches
    assert len({run.of(GlobalModelFinished, name)[-1].digest for name in run.specs}) == 1
    assert run.of(Evaluated, "north")[-1].metrics["auc"] > 0.8


def test_the_own_model_of_a_private_site_says_that_it_must_stay_and_spends_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = Training.end
    monkeypatch.setattr(Training, "end", lambda training: (end(training), finish_at_home(training)))
    tables = [
        site_table(tmp_path, "north", seed=1, training=FAST),
        site_table(tmp_path, "west", seed=3, training=FAST, privacy=None),
    ]
    run = Run(tmp_path, tables)
    north, west = (spec.model_path.with_name("own-model") for spec in run.specs.values())
    assert "must not leave the site" in (north / "DO-NOT-SHARE.txt").read_text()
    assert (west / "model.safetensors").exists() and not (west / "DO-NOT-SHARE.txt").exists()
    assert run.of(PrivacySpent, "north")[-1].num_charged == 20
    assert len({(folder.parent / "model/model.safetensors").read_bytes() for folder in (north, west)}) == 1


def test_a_number_can_be_learnt_privately(tmp_path: Path) -> None:
    task = TABLE | {"classes": [], "label_column": "fever", "features": ["label"]}
    task |= {"categories": {"label": ["well", "ill"]}}
    privacy = {"epsilon": 3.0, "num_units": 1000, "unit": "row"}
    table = site_table(tmp_path, "north", seed=2, num_patients=500, task=task, training=FAST, privacy=privacy)
    assert Run(tmp_path, [table]).of(Evaluated, "north")[-1].metrics["rmse"] < 0.8  # the mean alone: 1.1


def test_the_script_of_the_manual_learns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (Path(__file__).parents[3] / "docs/how-to/differential-privacy.md").read_text()
    spec = make_ledger(tmp_path, num_units=1500, batch_size=300, unit_column="patient")
    monkeypatch.setattr(p2pcodistill, "join", functools.partial(join_alone, privacy=spec), raising=False)
    exec(page.partition("```python\n")[2].partition("```")[0], used := {})
    assert (used["model"](used["inputs"]).argmax(1) == used["targets"]).float().mean() > 0.7
