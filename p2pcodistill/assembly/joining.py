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
from p2pcodistill.core.group import virtual_time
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
    """Connect this rank to the site's node, and return the `Codistiller` that the training loop calls.

    Call it once, at the same point on every rank, and after `torch.distributed.init_process_group` if there are
    several ranks. Pass the same arguments on all ranks. The exceptions are `validate` and `test`, which only rank 0
    needs unless the model is sharded. Most scripts pass `model`, `optimizer`, `validate` and `num_steps`.

    If `p2pcodistill node` has launched the script, it connects to that node. If you launch it yourself, it connects
    to the address in P2PCODISTILL_NODE, with the key file in P2PCODISTILL_JOB_KEY. Without any node, the same loop
    trains locally, with no teachers (the other sites' models, from which this one distils).

    With a node, SIGTERM sets `Codistiller.stop_requested` from now on, unless the script has its own handler for
    that signal.

    `optimizer`, `weight` and `class_counts` matter when the sites train a global model. With differential privacy
    (`[privacy]` in the site's configuration), a global model ignores `weight`, `class_counts` and `num_steps`.

    Args:
        model: The model to train (the student), already on its device. You may wrap it in DDP before or after this
            call. A sharded model must be sharded before it.
        optimizer: The optimizer, or a list of optimizers. A global model uses its second moments to estimate which
            parameters matter to this site; without them, sites are weighted by `weight` alone. If you loop over
            `Codistiller.updates`, that sets its learning rates. With `private`, pass exactly one optimizer.
        outputs: How to interpret the model's outputs: `"classes"` (logits for a softmax over `class_axis`),
            `"multi-label"` (a sigmoid per logit, also for a single logit), `"numbers"` (regression), or `"none"` (no
            distillation: sites only learn from each other's weights). By default, they are treated as class logits
            on the last axis, and an error is raised if the first batches contradict that.
        class_axis: The class dimension of the logits.
        forward: `forward(model, inputs, state) -> (logits, state)` runs a teacher on a batch, where `state` is what
            a recurrent model carries between batches. The default calls `model(inputs)`, or `model(*inputs)` for a
            tuple, or `model(**inputs)` for a dictionary that the model does not take whole. The model may return a
            loss along with its logits.
        criterion: `criterion(logits, targets)` returns a scalar loss. If you pass targets to `Codistiller.loss`, the
            site uses it to compare each teacher with the student, and to exclude teachers that would do harm.
            Without `validate`, the distillation weights (the teachers' coefficients in the loss) are fitted to
            minimise it. The default is the usual loss for `outputs`.
        validate: `validate(model)` returns the loss on this site's validation data, which the distillation weights
            are fitted to minimise. `Codistiller.step` calls it on every rank that has passed it, in eval mode and
            without gradients, and spends about 3 % of the training time on it. It receives the unwrapped model,
            whose predictions are mixed with the teachers' during a fit.
        test: `test(model)` returns a dictionary of up to eight metrics and the number of test examples, such as
            `({"auc": 0.91}, 200)`. `Codistiller.finish` calls it after the final model is chosen, on every rank, in
            eval mode and without gradients, and uses rank 0's result. With `--cross-site`, it is also called with
            each member's weights and with their mean.
        published: Which tensors are sent to other sites; use the same value at all sites. `"all"` sends frozen
            tensors, too. `"trained"` sends only the parameters that require gradients and the buffers that belong
            to them, which suits adapters and frozen layers. Teachers then share the frozen weights of `model`, and
            a site with different frozen weights is rejected.
        local: Names of tensors, or patterns such as `"head.*"`, that are never sent or overwritten, in addition to
            those in `codistillation.local`. Their shapes may differ between sites. Teachers use this site's values
            for them, and a global model excludes them. Use the keys of `model.state_dict()`, without the prefixes
            that DDP and `torch.compile` add.
        shared: Examples that all sites have. The sites then exchange only their predictions on these, and no
            weights. The models must be classifiers, and their architectures may differ.
        teacher_models: For each teacher with a different architecture, an instance of its model, keyed by the site's
            name. It must take the same inputs and predict the same classes as `model`, and its weights are ignored.
            `forward` is called with these models, too. You may list any member, this site included, so that the same
            dictionary suits every graph and the local-only baseline.
        make_teacher: A function that builds and parallelises an untrained model like `model`. Pass it if `model`
            cannot be copied, as with tensor parallelism.
        write: `write(teacher, num_rows, num_tokens)` samples token ids of shape `(num_rows, num_tokens)` from a
            teacher. It is used to distil on generated text, if `codistillation.written_text_weight` is set. Hugging
            Face models do not need it.
        classes: The class names. Weights are only accepted from sites that passed the same names.
        features: The names of the input columns or channels in the model's order, such as `frame.columns`. Weights
            are only accepted from sites that passed the same names. Only a hash of the names is sent.
        vocabulary: The result of a tokenizer's `get_vocab()`. Weights are only accepted from sites that passed the
            same vocabulary.
        strategies: Custom methods (see `Strategy`) to run in addition to the configured training mode.
        weight: This site's aggregation weight: its number of training examples. A weight in `[global_model]` takes
            precedence. Give a weight at all sites, or at none, in which case all count equally. If only some sites
            have a weight, the others stop.
        class_counts: The number of training examples in each class, which `Codistiller.correct` needs to adjust
            the logits for label shift.
        num_steps: The number of optimizer steps that this site will take; with early stopping, your best estimate.
            Averaging, `--wait` and the global model compare sites by the fraction of these steps that they have
            completed. The default burn-in, the phase before distillation starts, is derived from it, too.
        num_tokens: A token budget for all members together, which replaces `num_steps`: train until
            `Codistiller.progress` is 1. A budget in `[global_model]` takes precedence. Without a global model, it is
            the budget of this site alone.
        private: The site's data for training with differential privacy. Pass it if and only if the site's
            configuration has the table `[privacy]`.

    Returns:
        This rank's codistiller.

    Raises:
        MachineError: The node does not respond.
        IdentityError: The node rejects the job's key.
        GroupError: Another job is connected to the node, or `join` was called twice or before `init_process_group`.
        ConfigError: The settings from the node cannot be read, or the arguments do not match the model or the site's
            configuration.

    Examples:
        ```python
        codistiller = p2pcodistill.join(model, optimizer, num_steps=len(batches))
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

            options["members"] = (*simulation.members, *options.get("members", ()))
            if isinstance(spec, GroupSpec) and (virtual := virtual_time.of(spec)) is not None:
                weight = None if self.weight is None or self.weight is WEIGHT_FOLLOWS else float(self.weight)
                options["baseline"] = virtual.training_mode(options["progress"], weight)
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
