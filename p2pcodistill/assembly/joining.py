"""`p2pcodistill.join`: the core's `join`, with what the features add that the site's file switches on."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import torch
from torch import nn

from p2pcodistill.assembly.config import ExchangeSpec, FormerMembers, GroupSpec
from p2pcodistill.assembly.features import feature, used_by
from p2pcodistill.assembly.this_site import read_simulation
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.checkpoint.snapshot import Snapshot
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.config.site import CoreSpec
from p2pcodistill.core.distributed.devices import on_gpu_of
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.group import joining as core
from p2pcodistill.core.group.arguments import common_function
from p2pcodistill.core.group.capacity import Capacity
from p2pcodistill.core.group.exchange import GroupExchange
from p2pcodistill.core.group.job.attach import without_traceback
from p2pcodistill.core.group.job.key import is_in_job, read_job
from p2pcodistill.core.losses.criterion import Criterion
from p2pcodistill.core.losses.outputs import OutputKind, OutputSpec
from p2pcodistill.core.models.forward import Forward
from p2pcodistill.core.models.local import patterns_of
from p2pcodistill.core.models.part import ModelPart, Published, feature_names
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.strategies.base import Strategy
from p2pcodistill.core.strategies.counts import counted_rows, tokens_of
from p2pcodistill.core.strategies.optimizers import GivenOptimizers
from p2pcodistill.core.strategies.shared_examples import Shared, predictions_of
from p2pcodistill.core.teachers.generation import Write
from p2pcodistill.core.telemetry.training_events import RowsCounted
from p2pcodistill.core.validation.validator import Validate, check_validate
from p2pcodistill.results.testing import Test, Testing, check_test

if TYPE_CHECKING:
    from p2pcodistill.federated.global_model.config import GlobalModelConfig
    from p2pcodistill.federated.privacy.config import PrivacySpec
    from p2pcodistill.federated.privacy.training import PrivateTraining

WEIGHT_FOLLOWS = float(1)
"""This very object is the `weight` of a library's trainer that only sees its data later. It is no count of rows."""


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
    validate: Validate | None = None,
    test: Test | None = None,
    published: Published = "all",
    local: Sequence[str] = (),
    shared: Shared | None = None,
    teacher_models: Mapping[str, nn.Module] = MappingProxyType({}),
    make_teacher: Callable[[], nn.Module] | None = None,
    write: Write | None = None,
    classes: Sequence[str] | None = None,
    features: Iterable[str] | None = None,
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

    Pass the same arguments on all ranks. Unless the model is sharded, rank 0 alone may have `validate` and `test`.

    Under a node, SIGTERM sets `Codistiller.stop_requested` from now on, unless the script handles that signal itself.

    `optimizer`, `weight` and `class_counts` are for a site whose file has the table `[global_model]`. With `[privacy]`, a
    global model uses neither the last two nor `num_steps`.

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
            if you pass targets to `Codistiller.loss`. Without `validate`, distillation weights minimise it, too. The
            default is the usual one for the `outputs`.
        validate: `validate(model)` returns the site's own validation loss, which the distillation weights then minimise.
            `Codistiller.step` calls it on every rank, in eval mode and without gradients, for about 3 % of the training
            time. It gets the model without wrappers, which then answers like a mixture with its teachers.
        test: `test(model)` returns up to eight named figures and the number of test rows, as in `({"auc": 0.91}, 200)`.
            `Codistiller.finish` calls it after all choices, on every rank, in eval mode and without gradients; rank 0's
            result counts. With `cross_site`, it is called again with each member's weights, and with their mean.
        published: What travels; the same at all sites. With `"trained"`, that is only the parameters that need a gradient,
            and the buffers that belong to them: for fine-tuning with adapters or frozen layers. Teachers then share the
            frozen weights with `model`, and a site with others is refused.
        local: Names of tensors that stay at this site, or patterns such as `"head.*"`, besides those of
            `codistillation.local`. They are never sent or overwritten, and may differ in shape between sites. Teachers use
            the site's own, and a global model consists of the rest. Names are those of `model.state_dict()` without the
            prefixes of DDP and `torch.compile`.
        shared: Examples that all sites know. Sites then exchange what their models predict on these, and nothing else. The
            models may differ, and need to be classifiers.
        teacher_models: For each teacher whose architecture differs from that of `model`, an instance of it, by the
            teacher's name. It must take the same inputs and know the same classes; its weights do not matter. `forward`
            also gets these models.
        make_teacher: Builds and parallelises an untrained model like this one, for models that cannot be copied, such as
            those with tensor parallelism.
        write: `write(teacher, num_rows, num_tokens)` samples token ids of that shape, for
            `codistillation.written_text_weight`. Models of transformers need none.
        classes: The names of the classes. Weights are only taken from sites that were given the same.
        features: The names of the input columns or channels, in the model's order, such as `frame.columns`. Weights are
            only taken from sites that were given the same. Only a digest of them travels.
        vocabulary: A tokenizer's `get_vocab()`. Weights are only taken from sites that were given the same.
        strategies: Ways of learning of your own (see `Strategy`), besides those that the site's file selects.
        weight: The site's number of training examples, unless `[global_model]` gives one. Without either, all
            sites count alike, and this one stops if another has a weight.
        class_counts: The training examples of each class, for `Codistiller.correct`.
        num_steps: The updates that the site will make; with early stopping, your best guess. Sites that average, wait or
            train a global model are compared by their share of these steps. The default burn-in follows from them, too.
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
        ```
    """
    if (simulation := read_simulation()) is not None:
        num_tokens = simulation.budget(tokens_of(num_tokens))
    check_test(test)
    script = Script(model, optimizer, weight, class_counts, num_steps, num_tokens, strategies, private, test)
    with on_gpu_of(model):
        joined = core.join(
            model,
            extension=script,
            optimizer=optimizer,
            outputs=outputs,
            class_axis=class_axis,
            forward=forward,
            criterion=criterion,
            validate=validate,
            published=published,
            local=local,
            shared=shared,
            teacher_models=teacher_models,
            make_teacher=make_teacher,
            write=write,
            classes=classes,
            features=features,
            vocabulary=vocabulary,
            num_steps=num_steps,
            num_tokens=num_tokens,
        )
    codistiller = cast("Codistiller", joined)  # `Script.make` has made it
    if weight is not WEIGHT_FOLLOWS:
        record_rows(codistiller, weight)
    return codistiller if private is None else private.begin(codistiller)


def record_rows(codistiller: Codistiller, num_rows: float | None) -> None:
    """Put the number of training rows, if it is known, into the site's record of what has left. No peer is told."""
    if codistiller.is_connected and (counted := counted_rows(num_rows)) is not None:
        codistiller.report(RowsCounted(counted))


def capacity_of(state: Snapshot, spec: CoreSpec) -> Capacity:
    """What a site with this `spec` needs to exchange a model with this `state`."""
    assert isinstance(spec, ExchangeSpec), "it was read as `spec_type` or `launch_type`"
    found = (each.capacity(state, spec) for each in used_by(spec) if each.capacity)
    return next(found, None) or Capacity(state, spec)


@dataclass
class Script(core.Extension):
    """What a script has passed to `join` for the features."""

    spec_type = ExchangeSpec
    launch_type = GroupSpec
    capacity = staticmethod(capacity_of)

    model: nn.Module
    optimizer: GivenOptimizers | None
    weight: float | None
    class_counts: Sequence[float] | torch.Tensor | None
    num_steps: int | None
    num_tokens: int | None
    strategies: Sequence[Strategy]
    private: PrivateTraining | None
    test: Test | None = None

    def agree(self, ranks: Ranks, num_steps: int | None, num_tokens: int | None) -> None:
        """See `Extension`."""
        self.num_steps, self.num_tokens = num_steps, num_tokens
        self.test = common_function(ranks, "test", self.test, is_sharded=has_shards(self.model))

    def make(
        self, part: ModelPart, config: CodistillationConfig, exchange: GroupExchange | None, **options: Any
    ) -> Codistiller:
        """See `Extension`."""
        spec = ExchangeSpec.model_construct(site="alone") if exchange is None else exchange.spec
        assert isinstance(spec, ExchangeSpec), "it was read as `spec_type` or `launch_type`"
        options |= {"exchange": exchange, "strategies": self.strategies, "result": spec.result}
        Joining(self, spec, spec.privacy if isinstance(spec, GroupSpec) else None, exchange, options).extend()
        if (simulation := read_simulation()) is not None:
            from p2pcodistill.assembly.simulated import SimulatedCodistiller  # late: no real run needs it

            return SimulatedCodistiller(simulation, part, config, **options)
        return Codistiller(part, config, **options)


@dataclass(frozen=True)
class Joining:
    """What `Feature.join` gets on each rank."""

    script: Script
    spec: ExchangeSpec
    privacy: PrivacySpec | None
    exchange: GroupExchange | None
    """None without a node."""
    options: dict[str, Any]
    """The keywords of `Codistiller`, to which a feature adds."""

    def extend(self) -> None:
        """Let each feature add its part. Raises ConfigError."""
        if self.script.test is not None:
            self.options["testing"] = Testing(self.spec.site, self.script.test)
        features = used_by(self.spec)
        if self.privacy is not None or self.script.private is not None:  # it refuses one without the other
            features = [*dict.fromkeys([*features, feature("federated.privacy")])]
        for each in features:
            each.join(self)


def make_codistiller(
    model: nn.Module,
    config: CodistillationConfig,
    *,
    local: Sequence[str] = (),
    shared: Shared | None = None,
    classes: Sequence[str] | None = None,
    features: Iterable[str] | None = None,
    vocabulary: Mapping[str, int] | None = None,
    site: str = "",
    global_model: GlobalModelConfig | None = None,
    former: FormerMembers | None = None,
    checkpoint_folder: Path | None = None,
    privacy: PrivacySpec | None = None,
    private: PrivateTraining | None = None,
    **options: Any,
) -> Codistiller:
    """What `join` does without a node. `options` are its other keywords, and those of `Codistiller` about the exchange."""
    told = {
        key: options.pop(key, None) for key in ("weight", "class_counts", "num_steps", "num_tokens", "test")
    }
    script = Script(
        model, options.get("optimizer"), strategies=options.get("strategies", ()), private=private, **told
    )
    spec = ExchangeSpec.model_construct(
        site=site,
        teachers=options["teachers"],
        global_model=global_model,
        former=former or FormerMembers(),
        checkpoint_folder=checkpoint_folder,
        asks_for_own_model=global_model is not None and "own_model_share" in global_model.model_fields_set,
    )
    options["progress"] = TrainingProgress(script.num_steps, script.num_tokens)
    Joining(script, spec, privacy, None, options).extend()
    if shared is not None:
        return Codistiller(
            model, config, shared=predictions_of(model, shared, options.get("forward")), **options
        )
    published, patterns = options.get("published", "all"), (*patterns_of(local), *config.local)
    meaning: dict[str, Any] = {
        "classes": classes,
        "vocabulary": vocabulary,
        "features": feature_names(features),
    }
    part = ModelPart.of(model, published, patterns).meaning(**meaning)
    if unlike := options.get("teacher_models"):
        options["teacher_models"] = {
            name: part.of_teacher(other, published).meaning(**meaning) for name, other in unlike.items()
        }
    codistiller = Codistiller(part, config, **options)
    return codistiller if private is None else private.begin(codistiller)


def check_options(options: Mapping[str, Any], caller: str) -> None:
    """Raise TypeError for keywords that `caller` could not pass on to `join`, and ConfigError for unusable values."""
    known = list(inspect.signature(join).parameters)[1:]
    if unknown := [name for name in options if name not in known]:
        raise TypeError(f"{caller} has no keyword {unknown[0]!r}: it takes {', '.join(known)}")
    OutputSpec.of(options.get("outputs"), options.get("class_axis", -1))
    check_test(options.get("test"))
    check_validate(options.get("validate"))
    patterns_of(options.get("local"))


def find_site() -> str | None:
    """The run and the site for which this process trains, as `run/site`, followed by a number once training has begun
    again; None without a node. Raises UserError."""
    with without_traceback():
        named = read_group_spec() or (read_job().key if is_in_job() else None)
    attempt = f"/{named.attempt}" if isinstance(named, GroupSpec) and named.attempt else ""
    return None if named is None else f"{named.run}/{named.site}{attempt}"


def read_group_spec() -> GroupSpec | None:
    """What the node tells its ranks; None if no node has started this process. Raises ConfigError."""
    return core.read_launch(GroupSpec)
