"""`join`, which connects a training script to its node: it finds the node, checks the model, and makes the exchange."""

from __future__ import annotations

import functools
import inspect
import json
import logging
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from types import MappingProxyType
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch import nn

from p2pcodistill.codistill import preemption
from p2pcodistill.codistill.codistiller import COLLECTIVE_TIMEOUT, Codistiller
from p2pcodistill.codistill.progress import Progress
from p2pcodistill.codistill.selection import add_global_model, roster_of
from p2pcodistill.config.global_model import GlobalModelConfig
from p2pcodistill.config.privacy import PrivacySpec
from p2pcodistill.config.site import GROUP_SPEC_VARIABLE, CodistillationConfig, FormerMembers, GroupSpec
from p2pcodistill.config.strict import parse_model
from p2pcodistill.errors import BeginAgainError, ConfigError, GroupError, UserError, may_pass
from p2pcodistill.group.capacity import require_capacity
from p2pcodistill.group.exchange import CONNECT_TIMEOUT_S, GroupExchange
from p2pcodistill.group.job.attach import attach, told_in_one_line
from p2pcodistill.group.job.key import is_in_job, read_job
from p2pcodistill.group.orphans import die_with_parent
from p2pcodistill.privacy.selection import private_strategies
from p2pcodistill.privacy.training import PrivateTraining
from p2pcodistill.privacy.wrapped import refuse_opacus
from p2pcodistill.strategies.base import Strategy
from p2pcodistill.strategies.global_model.strategy import LocalTraining
from p2pcodistill.strategies.global_model.training.optimizers import GivenOptimizers, Optimizers
from p2pcodistill.strategies.shared_examples import Shared, predictions_of
from p2pcodistill.sums.summing import SumSetup, counted_rows
from p2pcodistill.teachers.bank import Forward
from p2pcodistill.teachers.criterion import Criterion
from p2pcodistill.teachers.outputs import OutputKind, Outputs
from p2pcodistill.teachers.part import ModelPart, Published
from p2pcodistill.telemetry.training_events import RowsCounted

MAX_OWN_MODEL_WEIGHTS = 500_000_000
"""With more trained weights, a site only makes an own model if its file asks for one: that adds hours on GPUs."""
_FRAME_SLACK_BYTES = 16 << 20

_logger = logging.getLogger("p2pcodistill")

Join: TypeAlias = Callable[..., Codistiller]
"""Creates the `Codistiller` of a model, given the keywords of `join`. Simulations have their own."""


def join(
    model: nn.Module,
    optimizer: GivenOptimizers | None = None,
    *,
    outputs: OutputKind | None = None,
    class_axis: int = -1,
    forward: Forward | None = None,
    criterion: Criterion | None = None,
    published: Published = "all",
    shared: Shared | None = None,
    teacher_models: Mapping[str, nn.Module] = MappingProxyType({}),
    make_teacher: Callable[[], nn.Module] | None = None,
    classes: Sequence[str] | None = None,
    vocabulary: Mapping[str, int] | None = None,
    strategies: Sequence[Strategy] = (),
    weight: float | None = None,
    class_counts: Sequence[float] | torch.Tensor | None = None,
    num_steps: int | None = None,
    num_tokens: int | None = None,
    private: PrivateTraining | None = None,
) -> Codistiller:
    """Create this rank's `Codistiller` for the model that it trains. Call it once, on every rank, at the same point.

    If there is more than one rank, call it after `torch.distributed.init_process_group`. A script that you launch
    yourself attaches to the node that P2PCODISTILL_NODE names, with the key in the file P2PCODISTILL_JOB_KEY. Without
    these, and if no node has started it, it runs alone: the same loop, without teachers.

    Under a node, SIGTERM sets `Codistiller.stop_requested` from now on, unless the script handles that signal itself.

    `optimizer`, `weight`, `class_counts` and `num_steps` are for a site whose file has the table `[global_model]`. With
    `[privacy]`, the last three are not used.

    Args:
        model: The student, on its device. It may be wrapped, as by DDP, before or after. A sharded model has to be sharded
            before it joins.
        optimizer: The optimizer, or a list of several. Second moments say which weights matter to this site; without them,
            shares go by `weight` alone. `Codistiller.updates` sets the learning rates. `private` requires exactly one.
        outputs: What the model predicts: `"classes"` (logits of a softmax over `class_axis`), `"multi-label"` (a sigmoid
            for each logit, even a single one), `"numbers"`, or `"none"` if sites only learn from weights. Without it,
            outputs are taken for classes on the last axis, and refused if the first batches speak against that.
        class_axis: The axis of the logits that has the classes.
        forward: `forward(model, inputs, state) -> (logits, state)` runs a model as a teacher. The default is
            `model(inputs)`, or `model(*inputs)` for a tuple. The model may return a loss beside its logits.
        criterion: `criterion(logits, targets)`, a scalar, is the loss by which the gate compares teachers with the student,
            if you pass targets to `Codistiller.loss`. The default is the usual one for the `outputs`.
        published: What travels; the same at all sites. With `"trained"`, that is only the parameters that need a gradient,
            and the buffers that belong to them: for fine-tuning with adapters or frozen layers. Teachers then share the
            frozen weights with `model`, and a site with others is refused.
        shared: Examples that all sites know. Sites then exchange what their models predict on these, and nothing else. The
            models may differ, and need to be classifiers.
        teacher_models: For each teacher whose architecture differs from that of `model`, an instance of it, by the
            teacher's name. It must take the same inputs and know the same classes; its weights do not matter. `forward`
            also gets these models.
        make_teacher: Builds and parallelises an untrained model like this one, for models that cannot be copied, such as
            those with tensor parallelism.
        classes: The names of the classes. Weights are only taken from sites that were given the same.
        vocabulary: A tokenizer's `get_vocab()`. Weights are only taken from sites that were given the same.
        strategies: Ways of learning of your own (see `Strategy`), besides those that the site's file selects.
        weight: The site's number of training examples, unless `[global_model]` gives one.
        class_counts: The training examples of each class, for `Codistiller.correct`.
        num_steps: The updates that the site will make. Give it if sites make different numbers of them.
        num_tokens: The tokens that all members together train on, unless `[global_model]` gives them. They replace
            `num_steps`: train until `Codistiller.progress` is 1. Without a global model, they are the site's own.
        private: The site's private rows. Pass it if the site's file has the table `[privacy]`, and only then.

    Returns:
        The codistiller, whose `loss` and `step` the training loop calls.

    Raises:
        MachineError: The node does not answer.
        IdentityError: The node does not take the job's key.
        GroupError: The node has another job, or this is called twice, or before `init_process_group`.
        ConfigError: The node's instructions cannot be read, or the arguments do not fit the model or the site's file.

    Examples:
        ```python
        codistiller = p2pcodistill.join(model)
        for inputs, targets in batches:
            logits = model(inputs)
            loss = criterion(logits, targets) + codistiller.loss(logits, inputs, targets)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            codistiller.step()
        codistiller.finish()
        codistiller.close()
        ```
    """
    refuse_opacus(model)
    Optimizers.of(optimizer)  # raises before the node is involved
    options: dict[str, Any] = {
        "outputs": outputs,
        "class_axis": class_axis,
        "forward": forward,
        "criterion": criterion,
        "published": published,
        "make_teacher": make_teacher,
        "strategies": strategies,
        "optimizer": optimizer,
    }
    local = LocalTraining(optimizer, weight, class_counts, num_steps, num_tokens)
    launch = read_group_spec()
    if launch is None and not is_in_job():
        _logger.warning("no p2pcodistill node has started this script: it trains alone, without teachers")
        return make_codistiller(
            model,
            CodistillationConfig(),
            exchange=None,
            teachers=[],
            shared=shared,
            private=private,
            num_steps=num_steps,
            num_tokens=num_tokens,
            **options,
        )
    if launch is not None:
        prepare_launch(launch)
    num_ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if num_ranks > 1 and not dist.is_initialized():
        raise GroupError(
            f"there are {num_ranks} ranks: call torch.distributed.init_process_group before p2pcodistill.join"
        )
    _refuse_flattened(model)
    Outputs.of(outputs, class_axis)  # raises before the node is involved
    is_lead = not dist.is_initialized() or dist.get_rank() == 0
    predictions = predictions_of(model, shared, forward)

    def part_of(module: nn.Module) -> ModelPart:
        return ModelPart.of(module, published).meaning(classes=classes, vocabulary=vocabulary)

    part = part_of(model) if predictions is None else predictions.part
    if published == "all" and predictions is None and is_lead:
        _tell_of_frozen(part.module)
    others = {name: part_of(other) for name, other in teacher_models.items()}
    exchange = connect(launch, part, others, is_lead=is_lead)
    spec = exchange.spec
    has_ranks = dist.is_initialized() and dist.get_world_size() > 1
    group = dist.new_group(backend="gloo", timeout=COLLECTIVE_TIMEOUT) if has_ranks else None
    try:
        require_capacity(part, spec, group)
    except ConfigError:
        exchange.close()
        raise
    privacy = None if launch is None else launch.privacy
    run = spec.global_model, roster_of(spec.site, spec.teachers, spec.former)
    guarded = private_strategies(private, privacy, model, optimizer, strategies, *run)
    options["strategies"] = guarded or add_global_model(strategies, *run, local)
    codistiller = Codistiller(
        part,
        spec.codistillation,
        exchange=exchange,
        teachers=spec.teachers,
        num_students=spec.num_students,
        snapshots_on_device=spec.frames.device == "model",
        process_group=group,
        run=spec.run,
        shared=predictions,
        teacher_models=others,
        progress=Progress(num_steps, num_tokens),
        sums=None if spec.sums is None else SumSetup(spec.sums, exchange.sums, privacy is not None, weight),
        **options,
        own_model_share=_own_model_share(spec.global_model, part, is_asked_for=spec.asks_for_own_model),
    )
    preemption.listen()
    if (num_rows := counted_rows(weight)) is not None:
        codistiller.report(RowsCounted(num_rows))
    return codistiller if private is None else private.begin(codistiller)


def make_codistiller(
    model: nn.Module,
    config: CodistillationConfig,
    *,
    shared: Shared | None = None,
    classes: Sequence[str] | None = None,
    vocabulary: Mapping[str, int] | None = None,
    site: str = "",
    global_model: GlobalModelConfig | None = None,
    former: FormerMembers | None = None,
    privacy: PrivacySpec | None = None,
    private: PrivateTraining | None = None,
    **options: Any,
) -> Codistiller:
    """What `join` does without a node. `options` are its other keywords, and those of `Codistiller` about the exchange."""
    local = LocalTraining(**{field.name: options.pop(field.name, None) for field in fields(LocalTraining)})
    added, run = options.get("strategies", ()), (global_model, roster_of(site, options["teachers"], former))
    guarded = private_strategies(private, privacy, model, local.optimizer, added, *run)
    options["strategies"] = guarded or add_global_model(added, *run, local)
    options |= {"progress": Progress(local.num_steps, local.num_tokens), "optimizer": local.optimizer}
    if shared is not None:
        return Codistiller(
            model, config, shared=predictions_of(model, shared, options.get("forward")), **options
        )
    part = ModelPart.of(model, options.get("published", "all")).meaning(
        classes=classes, vocabulary=vocabulary
    )
    is_asked_for = global_model is not None and "own_model_share" in global_model.model_fields_set
    own_model_share = _own_model_share(global_model, part, is_asked_for=is_asked_for)
    codistiller = Codistiller(part, config, own_model_share=own_model_share, **options)
    return codistiller if private is None else private.begin(codistiller)


def _own_model_share(config: GlobalModelConfig | None, part: ModelPart, *, is_asked_for: bool) -> float:
    if config is None or not config.own_model_share:
        return 0.0
    num_trained = sum(weight.numel() for weight in part.module.parameters() if weight.requires_grad)
    if is_asked_for or num_trained <= MAX_OWN_MODEL_WEIGHTS:
        return config.own_model_share
    _logger.warning(
        "a model of this size gets no own model, unless the site's file sets global_model.own_model_share"
    )
    return 0.0


def check_options(options: Mapping[str, Any], caller: str) -> None:
    """Raise TypeError for keywords that `caller` could not pass on to `join`, and ConfigError for unknown `outputs`."""
    known = list(inspect.signature(join).parameters)[1:]
    if unknown := [name for name in options if name not in known]:
        raise TypeError(f"{caller} has no keyword {unknown[0]!r}: it takes {', '.join(known)}")
    Outputs.of(options.get("outputs"), options.get("class_axis", -1))


def _join_once(spec: GroupSpec) -> None:
    """Raise GroupError if this launch has joined already, be it in this process or in another one that it has started."""
    mark = Path(spec.link_address.removeprefix("ipc://")).with_name(f"joined-{spec.link_token}")
    try:
        mark.touch(exist_ok=False)
    except FileExistsError:
        raise GroupError(
            "p2pcodistill.join was called twice, but a node trains one model, once: use a separate node and run for each "
            "model, and for each new training. A script that starts ranks of its own needs group.num_ranks = 1, and has to "
            "call torch.distributed.init_process_group in them before it joins"
        ) from None


def find_site() -> str | None:
    """The run and the site for which this process trains, as `run/site`, followed by a number once training has begun
    again; None without a node. Raises UserError."""
    with told_in_one_line():
        named = read_group_spec() or (read_job().key if is_in_job() else None)
    attempt = f"/{named.attempt}" if isinstance(named, GroupSpec) and named.attempt else ""
    return None if named is None else f"{named.run}/{named.site}{attempt}"


def prepare_launch(launch: GroupSpec) -> None:
    """Tie this process to the node that has launched it, and tell that of mistakes."""
    die_with_parent()
    sys.excepthook = functools.partial(_tell_node_why, launch, sys.excepthook)


def connect(
    launch: GroupSpec | None, part: ModelPart, others: Mapping[str, ModelPart], *, is_lead: bool
) -> GroupExchange:
    """The exchange of this rank, which belongs to a node's `launch` or else to a job. Its teachers have models like `part`,
    except for the `others`. Raises GroupError if this launch has one already, and what `attach` raises."""
    if launch is not None and is_lead:
        _join_once(launch)
    with told_in_one_line():
        reached = launch or attach(CONNECT_TIMEOUT_S)
    return GroupExchange(
        reached,
        is_lead=is_lead,
        max_frame_bytes=max(map(_max_frame_bytes, (part, *others.values()))),
        schema=part.schema(),
        schemas={name: other.schema() for name, other in others.items()},
        pin_memory=any(parameter.is_cuda for parameter in part.module.parameters()),
    )


def _tell_of_frozen(model: nn.Module) -> None:
    """Say what it costs to publish everything if most weights are frozen."""
    frozen, trained = (
        sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad is is_trained)
        for is_trained in (False, True)
    )
    if frozen > trained:
        _logger.warning(
            "%.3g of the model's %.3g parameters are frozen, but travel with the first checkpoint (some %.3g MB) and take "
            'memory for each teacher: p2pcodistill.join(model, published="trained") leaves them at home',
            frozen,
            frozen + trained,
            2e-6 * (frozen + trained),
        )


def _refuse_flattened(model: nn.Module) -> None:
    """These two keep a rank's share of the weights in flat buffers, from which no teacher can be made."""
    is_zero_3 = any(hasattr(parameter, "ds_id") for parameter in model.parameters())
    if is_zero_3 or any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise ConfigError(
            f"{'ZeRO-3' if is_zero_3 else 'FSDP1 (FullyShardedDataParallel)'} is not supported: use FSDP2 (fully_shard), "
            "or DistributedDataParallel"
        )


def tell_node(spec: GroupSpec, error: BaseException) -> None:
    """Tell the node about an `error` that only the user can fix, so that it does not launch the workers again, or about one
    of the machine.

    Exit statuses cannot tell it this, because torchrun does not pass them on.
    """
    if isinstance(error, BeginAgainError):
        spec.begin_again_path.write_text(f"{error}\n", encoding="utf-8")
    elif isinstance(error, OSError | UserError) and may_pass(error):
        spec.machine_error_path.write_text(f"{error}\n", encoding="utf-8")
    elif isinstance(error, UserError):
        spec.error_path.write_text(f"{error}\n", encoding="utf-8")


def _tell_node_why(
    spec: GroupSpec, show: Callable[..., Any], kind: type, error: BaseException, at: Any
) -> None:
    """Handle an exception that a user's script has not caught: show it as usual, and tell the node."""
    tell_node(spec, error)
    show(kind, error, at)


def read_group_spec() -> GroupSpec | None:
    """What the node tells its ranks; None if no node has started this process. Raises ConfigError."""
    path = os.environ.get(GROUP_SPEC_VARIABLE)
    if path is None:
        return None
    try:
        table = json.loads(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{GROUP_SPEC_VARIABLE} names {path}, which cannot be read: {error}") from None
    return parse_model(GroupSpec, table, source=path)


def _max_frame_bytes(part: ModelPart) -> int:
    # Generous, because the schema is a better reason to refuse another model's frame than its size.
    num_elements = sum(
        int(tensor.numel()) for tensor in part.read().tensors.values()
    )  # not only this rank's shards
    return 16 * num_elements + _FRAME_SLACK_BYTES
