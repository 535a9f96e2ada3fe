"""DiLoCo (Douillard et al. 2023): local steps, whose combined change an outer optimizer with Nesterov momentum applies.

The outer gradient is the common model minus the mean of the sites' models, all weighted equally. Buffers, such as running
means, are averaged. So are the parameters in the last round, because no steps follow that could correct an overshoot of the
outer momentum.

With an outer learning rate of 1 and no momentum, the mean replaces all models: this is the kind `fedavg`, local SGD or
federated averaging (McMahan et al. 2017) in which all sites take part in each round. Each site's own optimizer keeps its
state. With an interval of one step and an optimizer without state, it is synchronous SGD.

Sites can also be weighted by size, as in that paper. FedProx (Li et al. 2020) adds mu / 2 times the squared distance from
the common model to each site's loss. FedAdam (Reddi et al. 2021) has Adam as its outer optimizer.

Models travel by a ring all-reduce, the averaging method that sends the least. With codes of a few bits, partial sums are
assumed to take the same number of bits. If what they send is relative to a common model, sites that do not start alike first
exchange whole models.
"""

from __future__ import annotations

import torch
from torch import nn

from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.arms.learner import ArmLearner
from p2pcodistill.simulation.arms.mixing import mean
from p2pcodistill.simulation.arms.replica import RemoteReplica
from p2pcodistill.simulation.arms.rounds import start_learners, train_in_rounds
from p2pcodistill.simulation.arms.run import ArmRun
from p2pcodistill.simulation.arms.weights import (
    gradients_of,
    num_bytes,
    num_parameter_tensors,
    put,
    start_alike,
    weights_of,
)

DEFAULT_OUTER_LEARNING_RATE = 0.7
DEFAULT_OUTER_MOMENTUM = 0.9
_ADAPTIVITY = 1e-3
"""The tau of FedAdam, as its paper recommends."""


def run(arm: ArmRun) -> None:
    """See `run.run_arm`."""
    rate, momentum = arm.config.outer_learning_rate, arm.config.outer_momentum
    if arm.config.kind == "fedavg":
        rate, momentum = 1.0, 0.0
    rate = DEFAULT_OUTER_LEARNING_RATE if rate is None else rate
    momentum = DEFAULT_OUTER_MOMENTUM if momentum is None else momentum
    learners = start_learners(arm)
    models = [weights_of(learner.model) for learner in learners]
    num_parameters = num_parameter_tensors(learners[0].model)
    replicas = [
        RemoteReplica(weights, num_parameters, arm.config.precision or "float32") for weights in models
    ]
    common = mean(models)
    # These share memory with `common`.
    parameters = [nn.Parameter(tensor) for tensor in common[:num_parameters]]
    outer: torch.optim.Optimizer
    if arm.config.outer_optimizer == "adam":
        outer = torch.optim.Adam(parameters, lr=rate, betas=(momentum, 0.99), eps=_ADAPTIVITY)
    else:
        outer = torch.optim.SGD(parameters, lr=rate, momentum=momentum, nesterov=momentum > 0)
    sizes = [_size_of(learner) for learner in learners] if arm.config.weighting == "size" else None

    def pull_back(learner: ArmLearner) -> None:
        """Add the gradient of FedProx's term."""
        gradients = gradients_of(learner.model)
        own = weights_of(learner.model)[:num_parameters]
        for gradient, weights, target in zip(gradients, own, common[:num_parameters], strict=True):
            gradient.add_(weights - target, alpha=arm.config.proximal_weight or 0.0)

    needs_common_start = arm.config.precision not in (None, "float32") or (rate, momentum) != (1.0, 0.0)
    if needs_common_start and not start_alike(models):
        arm.network.all_reduce(learners, num_bytes(common, "float32"))

    def step_outside(_index: int) -> None:
        size = max(replica.follow(weights) for replica, weights in zip(replicas, models, strict=True))
        arm.network.all_reduce(learners, size)
        averaged = mean([replica.weights for replica in replicas], sizes)
        is_last = learners[0].num_steps == arm.training.num_steps
        num_outer = 0 if is_last else num_parameters
        if not is_last:
            for parameter, target in zip(parameters, averaged[:num_outer], strict=True):
                parameter.grad = parameter.detach() - target
            outer.step()
        put(averaged[num_outer:], common[num_outer:])
        for weights, replica in zip(models, replicas, strict=True):
            put(common, weights)
            replica.move_to(common)

    train_in_rounds(
        arm, learners, step_outside, before_update=pull_back if arm.config.proximal_weight else None
    )


def _size_of(learner: ArmLearner) -> float:
    size = learner.training.learner.offers.num_examples
    if size is None:
        raise ConfigError(
            'weighting = "size" needs a task with the attribute num_examples: add it, or remove the key'
        )
    return size
