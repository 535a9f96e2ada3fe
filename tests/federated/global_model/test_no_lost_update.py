"""Updates before the first `step` and after the last one go into the global model, or else into a file."""

import contextlib
import copy

import pytest
import schedulefree
import torch
from helpers.marked_sites import load, overwrite
from torch import nn

from benchmarks.board import MemoryBoard
from benchmarks.sites.as_if_large import in_fragments
from p2pcodistill import load_weights
from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.assembly.state import SiteState
from p2pcodistill.core.config.codistillation import CodistillationConfig, FramesConfig
from p2pcodistill.core.runfolder import REPLACED_MODEL_FILE
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import WorkerWarned
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.training import trained_weights
from p2pcodistill.report.unkept import set_aside_lines
from p2pcodistill.results.events import ResultSpec

UNIT = 2**-7
LOOPS = ("optimizer", "hand", "one optimizer for each weight")


def build():
    return nn.ParameterList(torch.linspace(1, 2, 10) for _ in range(6))


def updates_in(model):
    """Every update adds `UNIT` to each weight."""
    counts = (torch.cat([*model]) - torch.cat([*build()])).detach() / UNIT
    assert counts.max() - counts.min() < 0.3
    return round(counts.mean().item())


class LoneMember:
    def __init__(self, folder, loop="optimizer", *, board=None, saved=None, num_steps=None, **table):
        self.model, self.loop, self.folder, self.events = build(), loop, folder, []
        self.board = board or MemoryBoard()
        groups = [self.model] if loop == "optimizer" else [[each] for each in self.model]
        self.optimizers = [torch.optim.SGD([*each], lr=UNIT) for each in groups]
        self.codistiller = make_codistiller(
            self.model,
            CodistillationConfig(exchange_interval_steps=4),
            exchange=self.board.exchange(
                "a", "a", frames=FramesConfig(delta="lossless"), on_event=self.events.append
            ),
            teachers=[],
            site="a",
            global_model=GlobalModelConfig(wait_s=0, **table),
            outputs="none",
            weight=1,
            num_steps=num_steps,
            result=ResultSpec(run_folder=folder, run="run", site="a"),
        )
        if saved is not None:
            self.model.load_state_dict(saved[0])
            self.codistiller.load_state_dict(saved[1])

    def update(self, num_updates):
        for _ in range(num_updates):
            self.model.zero_grad()
            (-torch.cat([*self.model]).sum()).backward()
            if self.loop == "hand":
                for weight in self.model:
                    weight.data -= UNIT * weight.grad
            else:
                for optimizer in self.optimizers:
                    optimizer.step()
        return self

    def train(self, num_steps, updates_per_step=1):
        for _ in range(num_steps):
            self.update(updates_per_step).codistiller.step()
        return self

    def save(self):
        return copy.deepcopy((self.model.state_dict(), self.codistiller.state_dict()))

    def finish(self):
        """Returns the updates in the result, and in the file of replaced weights if the last screen names one."""
        self.codistiller.finish()
        self.codistiller.close()
        state, file = SiteState(), self.folder / REPLACED_MODEL_FILE
        for event in self.events:
            state.update(to_record(event))
        assert (file.name in "".join(set_aside_lines(self.folder, state))) == file.exists()
        return updates_in(self.model), updates_in(load_weights(build(), file)) if file.exists() else None


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("num_steps", [1, 5])
def test_the_epoch_before_the_first_step_counts(tmp_path, loop, num_steps):
    site = LoneMember(tmp_path, loop, num_steps=num_steps).train(1, 6)
    assert updates_in(site.model) == 6
    assert site.train(num_steps - 1, 6).finish() == (6 * num_steps, None)
    assert site.codistiller.num_steps == num_steps


@pytest.mark.parametrize("has_fragments", [False, True])
@pytest.mark.parametrize("saved_step", [2, 4, 6])
def test_so_does_the_first_epoch_after_a_restart(tmp_path, saved_step, has_fragments):
    with in_fragments(20) if has_fragments else contextlib.nullcontext():
        first = LoneMember(tmp_path).train(saved_step, 3)
        again = LoneMember(tmp_path, board=first.board, saved=first.save())
        assert again.train(5, 3).finish() == (3 * (saved_step + 5), None)


def test_but_not_if_it_repeats_a_contributed_step(tmp_path):
    first = LoneMember(tmp_path).train(3, 2)
    saved = first.save()
    again = LoneMember(tmp_path, board=first.train(1, 2).board, saved=saved).train(1, 2)
    assert updates_in(again.model) == 8
    assert any("codistiller.wait()" in each.why for each in again.events if isinstance(each, WorkerWarned))


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(
    ("num_steps", "num_trailing", "expected"),
    [(6, 1, (7, None)), (6, 30, (36, None)), (8, 0, (8, None)), (8, 3, (8, 11)), (8, 4, (12, None))],
)
def test_updates_after_the_last_step_count_unless_they_are_too_few(
    tmp_path, loop, num_steps, num_trailing, expected
):
    assert LoneMember(tmp_path, loop).train(num_steps).update(num_trailing).finish() == expected


@pytest.mark.parametrize("num_steps", [6, 8])
def test_an_outer_optimizer_takes_them_too(tmp_path, num_steps):
    def result(num_trailing):
        (folder := tmp_path / str(num_trailing)).mkdir()
        return (
            LoneMember(folder, outer_optimizer="nesterov").train(num_steps).update(num_trailing).finish()[0]
        )

    assert result(9) > result(0) + 3


def test_a_finished_run_does_not_take_them_again(tmp_path):
    first = LoneMember(tmp_path, num_steps=8).train(8)
    saved = first.save()
    assert first.update(5).finish() == (13, None)
    again = LoneMember(tmp_path, board=first.board, saved=saved, num_steps=8)
    again.codistiller.wait()
    assert again.update(5).finish() == (13, 18)


@pytest.mark.parametrize(("how", "is_large"), [(load, False), (overwrite, False), (load, True)])
@pytest.mark.parametrize(("num_steps", "num_trailing"), [(6, 0), (8, 0), (6, 9)])
def test_a_restored_epoch_is_saved_and_not_contributed(
    tmp_path, monkeypatch, how, is_large, num_steps, num_trailing
):
    monkeypatch.setattr(trained_weights, "MAX_SMALL_BYTES", 0 if is_large else 1 << 20)
    site = LoneMember(tmp_path).train(2)
    best = site.save()[0]
    how(site.train(num_steps - 2).update(num_trailing).model, best)
    assert site.finish() == (num_steps + num_trailing, 2)


def test_so_are_updates_after_publish(tmp_path):
    site = LoneMember(tmp_path).train(6)
    site.codistiller.publish()
    assert site.update(5).finish() == (6, 11)


def test_so_is_a_change_of_one_number_after_the_last_exchange(tmp_path):
    site = LoneMember(tmp_path).train(8)
    site.model[0].data[3] += 1e-4
    assert site.finish() == (8, 8)


def test_a_write_before_the_last_step_needs_no_file(tmp_path):
    site = LoneMember(tmp_path).train(5).update(1)
    for weight in site.model:
        weight.data += UNIT
    site.codistiller.step()
    assert site.finish() == (7, None)


@pytest.mark.parametrize("num_steps", [6, 8])
def test_nor_does_the_eval_mode_of_a_schedule_free_optimizer(tmp_path, num_steps):
    site = LoneMember(tmp_path)
    site.optimizers = [schedulefree.SGDScheduleFree(site.model.parameters(), lr=UNIT)]
    site.optimizers[0].train()
    assert site.train(num_steps).finish()[1] is None


@pytest.mark.parametrize("loop", LOOPS[1:])
def test_other_loops_keep_their_trailing_updates_before_a_load_too(tmp_path, loop):
    site = LoneMember(tmp_path, loop).train(2)
    best = site.save()[0]
    site.train(4).update(9).model.load_state_dict(best)
    assert site.finish() == (15, 2)
    assert torch.allclose(site.model[0], site.model[-1], atol=UNIT / 4)


def test_an_epoch_restored_in_place_is_no_manual_update(tmp_path):
    site = LoneMember(tmp_path, "hand").train(5)
    best = site.save()[0]
    site.train(2).model[-1].sum().backward()
    overwrite(site.model, best)
    assert site.finish() == (7, 5)


@pytest.mark.parametrize("num_before", [0, 6])
def test_training_on_from_a_restored_epoch_takes_no_contribution_back(tmp_path, num_before):
    site = LoneMember(tmp_path).train(2)
    best = site.save()[0]
    site.train(12).update(num_before).model.load_state_dict(best)
    assert site.update(2).finish() == (12, 4)


def test_trailing_steps_without_gradients_do_not_let_one_batch_leave(tmp_path):
    site = LoneMember(tmp_path).train(8)
    site.optimizers = [optimizer := torch.optim.SGD(site.model.parameters(), lr=UNIT, momentum=1)]
    site.update(1).model.zero_grad(set_to_none=False)
    for _ in range(4):
        optimizer.step()
    assert site.finish() == (8, 13)


def test_nor_do_the_micro_batches_of_one_manual_update(tmp_path):
    site = LoneMember(tmp_path, "hand").train(8)
    for _ in range(20):
        site.model[-1].sum().backward()
    assert site.update(1).finish() == (8, 9)


def test_many_trailing_updates_are_no_spike(tmp_path):
    site = LoneMember(tmp_path, guards_spikes=True).train(42)
    assert site.update(17).finish() == (59, None)


def test_a_new_member_of_a_later_stage_does_not_add_an_update_of_the_initial_weights(tmp_path):
    assert updates_in(LoneMember(tmp_path, stage=2).train(1, 6).model) == 0
