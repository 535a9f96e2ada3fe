"""Which changes of the weights the observer takes for updates, for rollbacks, and for Lookahead."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.observer.observer import UpdateObserver
from p2pcodistill.errors import ConfigError


class Loop:
    """A regression on skewed targets. Every tenth step, the site adds other sites' work."""

    def __init__(self, make_optimizer=None, *, width=16, dtype=torch.float32, judges_writes=True):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(5, width), nn.Linear(width, 1)).to(dtype)
        self.optimizer = make_optimizer and make_optimizer(self.model.parameters())
        self.observer = UpdateObserver(
            ModelPart(self.model), observes=True, judges_writes=judges_writes, min_updates=4
        )
        self.states, self.dtype = [copy.deepcopy(self.model.state_dict())], dtype

    def backward(self, scale=1.0):
        inputs = torch.rand(16, 5)
        costs = inputs.sum(1, keepdim=True) + torch.empty(16, 1).log_normal_(0, 1.5)
        self.model.zero_grad()
        (loss := scale * F.smooth_l1_loss(self.model(inputs.to(self.dtype)).float(), costs)).backward()
        return loss

    def update(self):
        if self.optimizer:
            self.backward()
            self.optimizer.step()
            return
        self.backward()
        for weight in self.model.parameters():
            weight.data -= 0.05 * weight.grad

    def run(self, num_steps, before=lambda _: None, after=lambda _: None):
        for _ in range(num_steps):
            self.update()
            before(step := len(self.states))
            self.observer.after_step()
            if step % 10 == 0:
                with self.observer.writing():
                    for weight in self.model.parameters():
                        weight.data += 0.05 * torch.randn_like(weight)
            self.states.append(copy.deepcopy(self.model.state_dict()))
            after(step)
        return self

    def rollbacks(self):
        self.observer.look()
        return self.observer.rollbacks(waits=True)

    def put(self, state, names=None):
        for name, weight in self.model.named_parameters():
            if names is None or name in names:
                weight.data.copy_(state[name])


def sgd(weights):
    return torch.optim.SGD(weights, lr=0.05)


def adam(weights):
    return torch.optim.Adam(weights, lr=0.01)


def nesterov(weights):
    return torch.optim.SGD(weights, lr=0.01, momentum=0.9, nesterov=True, weight_decay=0.1)


@pytest.mark.each_value_once
@pytest.mark.parametrize("make_optimizer", [None, sgd, adam, nesterov])
@pytest.mark.parametrize("width", [1, 16])
def test_an_update_is_never_a_rollback(make_optimizer, width):
    assert not Loop(make_optimizer, width=width).run(300).rollbacks()


def clamp(weight):
    weight.clamp_(-0.2, 0.25)


def prune(weight):
    weight.view(-1)[weight.numel() // 8 :] = 0


def renormalise(weight):
    weight /= weight.norm()


def decay(weight):
    weight *= 0.9


def perturb(weight):
    weight += 0.05 * torch.randn_like(weight)


@pytest.mark.each_value_once
@pytest.mark.parametrize("make_optimizer", [None, sgd])
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("period", [1, 7])
@pytest.mark.parametrize("write", [clamp, prune, renormalise, decay, perturb])
def test_clamping_and_pruning_are_training(make_optimizer, when, period, write):
    loop = Loop(make_optimizer)

    def habit(step):
        for weight in loop.model.parameters() if step % period == 0 else ():
            write(weight.data)

    assert not loop.run(100, **{when: habit}).rollbacks()
    loop.put(loop.states[20])
    assert loop.rollbacks()


@pytest.mark.parametrize("make_optimizer", [None, adam])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("factor", [100.0, torch.nan])
def test_a_reload_after_a_spike_is_found_tensor_by_tensor(make_optimizer, dtype, factor):
    loop = Loop(make_optimizer, dtype=dtype).run(34)
    loop.run(1, before=lambda _: loop.model[1].weight.data.mul_(factor))
    loop.put(loop.states[15], {"1.weight"})
    assert loop.run(1).rollbacks() == ["1.weight"]


@pytest.mark.parametrize("make_optimizer", [None, adam])
def test_earlier_weights_need_not_be_exact(make_optimizer):
    loop = Loop(make_optimizer).run(55)
    loop.put({name: sum(each[name] for each in loop.states[10:30]) / 20 for name in loop.states[0]})
    assert loop.run(1).rollbacks()


def test_a_checkpoint_from_before_the_launch_is_found_if_it_is_loaded():
    loop = Loop(adam).run(13)
    first, last = loop.states[0], loop.states[-1]
    loop.model.load_state_dict({name: first[name] - 5 * (last[name] - first[name]) for name in first})
    assert loop.run(1).rollbacks()


def test_weights_that_are_loaded_before_other_sites_have_added_anything_are_the_start():
    loop = Loop(adam)
    loop.model.load_state_dict({name: each + 1 for name, each in loop.states[0].items()}, assign=True)
    loop.optimizer = adam(loop.model.parameters())
    assert not loop.run(25).rollbacks() and loop.observer.num_updates(4) == 4
    loop.put(loop.states[5])
    assert loop.rollbacks()


def lookahead_of(model, period=6, alpha=0.5):
    slow = [each.detach().clone() for each in model.parameters()]

    def habit(step):
        for fast, each in zip(model.parameters(), slow, strict=True) if step % period == 0 else ():
            fast.data.copy_(each.lerp_(fast.data, alpha))

    return habit


@pytest.mark.parametrize(
    ("make_optimizer", "when", "last_step"),
    [(None, "before", 6), (None, "after", 7), (adam, "before", 7), (adam, "after", 7)],
)
@pytest.mark.parametrize("alpha", [0.5, 0.8])
def test_lookahead_is_refused_at_its_first_write(make_optimizer, when, last_step, alpha):
    loop = Loop(make_optimizer)
    with pytest.raises(ConfigError, match="Lookahead"):
        loop.run(9, **{when: lookahead_of(loop.model, alpha=alpha)})
    assert len(loop.states) == last_step


@pytest.mark.parametrize(("first", "period"), [(47, 5), (0, 40), (100, 2)])
def test_a_late_or_slow_lookahead_is_refused_at_its_second_write(first, period):
    loop = Loop(adam).run(first)
    habit = lookahead_of(loop.model, period, 0.8)
    loop.run(period + 1, after=lambda step: habit(step - first))
    assert bool(loop.rollbacks()) == (period > 2)
    with pytest.raises(ConfigError, match="Lookahead"):
        loop.run(period, after=lambda step: habit(step - first))


@pytest.mark.parametrize("seed", range(20))
def test_momentum_by_hand_on_a_path_of_few_directions_is_no_lookahead(seed):
    torch.manual_seed(seed)
    model, inputs, targets = nn.Linear(1, 4), torch.randn(30, 1) + 1, torch.randn(30, 4)
    observer = UpdateObserver(ModelPart(model), observes=True, judges_writes=True, min_updates=4)
    velocities = [torch.zeros_like(each) for each in model.parameters()]
    for _ in range(30):
        model.zero_grad()
        F.mse_loss(model(inputs), targets).backward()
        for weight, velocity in zip(model.parameters(), velocities, strict=True):
            weight.data -= 0.02 * (1 + seed) * velocity.mul_(0.9).add_(weight.grad)
        observer.after_step()
    assert observer.num_updates(4) == 4


@pytest.mark.parametrize("by_loading", [False, True])
def test_full_batches_may_converge_to_the_same_bits_in_each_interval(by_loading):
    torch.manual_seed(0)
    model, goal = nn.Linear(16, 1, bias=False), torch.randn(1, 16)
    observer = UpdateObserver(ModelPart(model), observes=True, judges_writes=True, min_updates=4)
    for step in range(1, 150):
        if by_loading:
            model.load_state_dict({"weight": model.weight.lerp(goal, 0.7)})
        else:
            model.weight.data.lerp_(goal, 0.7)
        observer.after_step()
        if step % 50 == 0:
            assert model.weight.equal(goal) and observer.num_updates(50) == 4
            with observer.writing():
                model.weight.data += torch.randn(16)
    assert not observer.rollbacks(waits=True)


def test_a_guard_that_loads_in_place_of_the_optimizers_step_is_a_rollback():
    loop = Loop(adam).run(13)
    first, last = loop.states[0], loop.states[-1]
    earlier = {name: first[name] - 5 * (last[name] - first[name]) for name in first}
    loop.update = lambda: (loop.backward(), loop.model.load_state_dict(earlier))
    assert loop.run(1).rollbacks()


@pytest.mark.parametrize("judges_writes", [False, True])
def test_skipped_steps_do_not_count_although_the_script_writes_in_each(judges_writes):
    loop, counts = Loop(adam, judges_writes=judges_writes), []
    for is_skipped in (True, True, True, False, True, True, False):
        loop.update = loop.backward if is_skipped else lambda: Loop.update(loop)
        loop.run(1, before=lambda _: decay(loop.model[0].weight.data))
        counts.append(loop.observer.num_updates(7))
    assert counts[3:] == [1, 1, 1, 2]


def test_a_loop_that_has_left_its_optimizer_for_good_counts_as_written_by_hand():
    loop = Loop(adam).run(3)
    loop.optimizer = None
    assert not loop.run(30).rollbacks() and loop.observer.num_updates(4) == 4


def test_loading_rescaled_weights_is_training():
    loop = Loop(adam).run(20)
    loop.model.load_state_dict({name: 0.99 * each for name, each in loop.states[-1].items()})
    assert not loop.rollbacks()


class Ranger(torch.optim.Optimizer):
    def __init__(self, weights, key):
        super().__init__(weights, {})
        self.key = key

    def step(self, closure=None):
        for weight in self.param_groups[0]["params"]:
            self.state[weight].setdefault(self.key, weight.detach().clone())
            weight.data -= 0.01 * weight.grad.sign()


def test_an_optimizer_with_slow_weights_is_refused_at_once():
    Loop(lambda weights: Ranger(weights, "exp_avg_slow")).run(20)
    with pytest.raises(ConfigError, match="Lookahead"):
        Loop(lambda weights: Ranger(weights, "slow_buffer")).run(1)


@pytest.mark.parametrize("judges_writes", [False, True])
@pytest.mark.parametrize("fused", [False, True])
def test_steps_that_a_grad_scaler_skips_do_not_count(judges_writes, fused):
    loop = Loop(lambda weights: torch.optim.Adam(weights, fused=fused), judges_writes=judges_writes)
    scaler, counts = torch.amp.GradScaler("cpu"), []
    for scale in (torch.inf, torch.inf, 1.0, torch.inf, 1.0, 1.0, 1.0):
        loop.backward(scaler.scale(torch.tensor(scale)))
        scaler.step(loop.optimizer)
        scaler.update()
        loop.observer.after_step()
        counts.append((loop.observer.num_updates(len(counts) + 1), loop.observer.has_too_few_updates(7)))
    assert counts == [(0, False), (0, False), (1, True), (1, True), (2, True), (3, True), (4, False)]


def test_nor_does_a_step_at_a_learning_rate_of_zero():
    assert Loop(lambda weights: torch.optim.Adam(weights, lr=0.0)).run(3).observer.num_updates(3) == 0


@pytest.mark.parametrize(("make_optimizer", "judges_writes"), [(None, False), (None, True), (adam, True)])
def test_nor_does_an_update_that_the_script_undoes(make_optimizer, judges_writes):
    loop = Loop(make_optimizer, judges_writes=judges_writes).run(1)
    loop.run(4, before=lambda _: loop.put(loop.states[1]))
    assert not loop.rollbacks() and loop.observer.num_updates(5) == 1


def test_sparse_updates_by_hand_count_although_they_miss_the_sample():
    model = nn.Embedding(1000, 8)
    observer = UpdateObserver(ModelPart(model), observes=True, min_updates=4)
    for row in range(1, 6):
        model.weight.data[row] += 1
        observer.after_step()
        with observer.writing():
            model.weight.data[row + 10] += 1
    observer.after_step()
    assert [observer.num_updates(num_steps) for num_steps in (1, 4, 6)] == [0, 3, 4]


def test_an_optimizer_for_each_weight_and_that_of_another_model():
    loop, other = Loop(), Loop(adam)
    optimizers = [adam([weight]) for weight in loop.model.parameters()] * 2
    loop.update = lambda: (loop.backward(), [each.step() for each in optimizers])
    assert not loop.run(25).rollbacks() and loop.observer.num_updates(3) == 3
    loop.update = other.update
    assert loop.run(3).observer.num_updates(3) == 0


def test_a_model_may_be_cast_and_is_left_as_it_was():
    loop = Loop(adam).run(15)
    loop.model.double()
    loop.dtype, loop.optimizer = torch.float64, adam(loop.model.parameters())
    assert not loop.run(10).rollbacks()
    loop.observer.close()
    assert not loop.model._load_state_dict_pre_hooks
    assert not any(each._backward_hooks for each in loop.model.parameters())
