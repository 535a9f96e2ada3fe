"""The core's `join`, which connects a training script to its site's node: it finds the node, checks the model, and
creates the `Exchange`. `p2pcodistill.join` calls it with an `Extension` for the features."""

from __future__ import annotations

import atexit
import contextlib
import functools
import json
import math
import multiprocessing
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any

import torch.distributed as dist
from torch import nn

from p2pcodistill.core.checkpoint.snapshot import Schema, Snapshot
from p2pcodistill.core.checks.opacus import refuse_opacus
from p2pcodistill.core.codistill.codistiller import POLL_S, CoreCodistiller
from p2pcodistill.core.codistill.progress import TrainingProgress
from p2pcodistill.core.codistill.wiring import of_teachers
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.config.site import GROUP_SPEC_VARIABLE, START_FILE_VARIABLE, CoreSpec, LaunchSpec
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.diagnostics import note, warn
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.barriers import awaiting_rank_zero
from p2pcodistill.core.distributed.devices import gpu_of
from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.core.files.atomic import write_whole
from p2pcodistill.core.files.private import FILE_MODE
from p2pcodistill.core.group import virtual_time
from p2pcodistill.core.group.arguments import common_count, common_function, require_same
from p2pcodistill.core.group.capacity import Capacity
from p2pcodistill.core.group.exchange import CONNECT_TIMEOUT_S, GroupExchange
from p2pcodistill.core.group.job.attach import Attachment, attach, without_traceback
from p2pcodistill.core.group.job.key import is_in_job
from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.core.losses.outputs import OutputSpec
from p2pcodistill.core.models.local import patterns_of
from p2pcodistill.core.models.part import ModelPart, feature_names
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.run_state import RunState
from p2pcodistill.core.runfolder import WRITE_PATIENCE_S
from p2pcodistill.core.strategies.counts import steps_of, tokens_of
from p2pcodistill.core.strategies.optimizers import Optimizers
from p2pcodistill.core.strategies.shared_examples import Shared, predictions_of
from p2pcodistill.core.telemetry.training_events import FramesDescribed, StepsCounted
from p2pcodistill.errors import BeginAgainError, ConfigError, GroupError, UserError, may_pass

_FRAME_SLACK_BYTES = 16 << 20


class Extension:
    """The hooks by which features extend `join`. This base class adds nothing, and refuses the configuration tables of
    features."""

    spec_type: type[CoreSpec] = CoreSpec
    launch_type: type[LaunchSpec] = LaunchSpec

    def agree(self, ranks: Ranks, num_steps: int | None, num_tokens: int | None) -> None:
        """On all ranks: take the length that they agree on, and compare the features' arguments. Raises ConfigError."""

    def capacity(self, state: Snapshot, spec: CoreSpec) -> Capacity:
        """What the collaboration that `make` chooses will need."""
        return Capacity(state, spec)

    def make(
        self, part: ModelPart, config: CodistillationConfig, exchange: GroupExchange | None, **options: Any
    ) -> CoreCodistiller:
        """The codistiller of `part`, with these `options`. `exchange` is None without a node. Raises ConfigError."""
        return CoreCodistiller(part, config, exchange=exchange, **options)


def join(
    model: nn.Module,
    *,
    extension: Extension | None = None,
    local: Sequence[str] = (),
    shared: Shared | None = None,
    teacher_models: Mapping[str, nn.Module] = MappingProxyType({}),
    classes: Sequence[str] | None = None,
    features: Iterable[str] | None = None,
    vocabulary: Mapping[str, int] | None = None,
    num_steps: int | None = None,
    num_tokens: int | None = None,
    **options: Any,
) -> CoreCodistiller:
    """Create this rank's codistiller. `p2pcodistill.join` describes the arguments, of which the `options` go straight to
    the codistiller."""
    extension = extension or Extension()
    refuse_opacus(model)
    Optimizers.of(options.get("optimizer"))  # raises before the node is involved
    published = options.get("published", "all")
    patterns = patterns_of(local)
    meaning: dict[str, Any] = {
        "classes": classes,
        "vocabulary": vocabulary,
        "features": feature_names(features),
    }
    if patterns and shared is not None:
        raise ConfigError("with shared=, no tensor leaves the site anyway: leave out local=")

    def parts_for(spec: CoreSpec | None) -> tuple[ModelPart, dict[str, ModelPart]]:
        """What travels of the model, and of the `teacher_models`."""
        of_file = () if spec is None else spec.codistillation.local
        if predictions is None:
            own = ModelPart.of(model, published, (*patterns, *of_file)).meaning(**meaning)
        else:
            own = predictions.part
        unlike = teacher_models.items() if has_node else ()
        return own, {name: own.of_teacher(other, published).meaning(**meaning) for name, other in unlike}

    launch = read_launch(extension.launch_type)
    has_node = launch is not None or is_in_job()
    if has_node:
        _prepare(model, launch)
        if shared is None:
            _refuse_lazy(model, "the model")
        for name, other in teacher_models.items():
            _refuse_lazy(other, f"the model for {name}")
        # This raises before the node is involved.
        OutputSpec.of(options.get("outputs"), options.get("class_axis", -1))
    predictions = predictions_of(model, shared, options.get("forward"))
    part, others = parts_for(launch)
    options |= {"shared": predictions, "progress": TrainingProgress(num_steps, num_tokens)}
    if not has_node:
        note("no p2pcodistill node has started this script: it trains alone, without teachers")
        return extension.make(part, CodistillationConfig(), None, teachers=[], **options)

    is_rank_zero = not dist.is_initialized() or dist.get_rank() == 0
    if published == "all" and predictions is None and is_rank_zero:
        _tell_of_frozen(part.module)
    reached = find_node(launch, is_rank_zero=is_rank_zero, spec_type=extension.spec_type)
    if (virtual := virtual_time.of(reached)) is not None:
        options |= {"clock": virtual.clock, "sleep": virtual.sleep, "end_update": virtual.end_update}
    ranks = Ranks(new_gloo_group())
    with _leaving(reached, "has ranks whose arguments of join do not fit together"):
        described = {
            "shared": "missing" if shared is None else "given",
            "published": repr(published),
            "local": repr(sorted(set(patterns))),
            "teacher_models": f"for {sorted(teacher_models)}",
        }
        require_same(ranks, described)
        validate = options.get("validate")
        options["validate"] = common_function(ranks, "validate", validate, is_sharded=has_shards(model))
        has_steps = ranks.min_max(int(num_steps is not None))[1]
        num_steps = common_count(ranks, "num_steps", steps_of(num_steps))
        num_tokens = common_count(ranks, "num_tokens", tokens_of(num_tokens))
        options["progress"] = TrainingProgress((num_steps or 0) if has_steps else None, num_tokens)
        extension.agree(ranks, num_steps, num_tokens)
    if isinstance(reached, Attachment) and reached.spec.codistillation.local:  # a job only hears of them now
        with _leaving(reached, "has a model that codistillation.local does not fit"):
            part, others = parts_for(reached.spec)
    exchange = connect(reached, part, others, is_rank_zero=is_rank_zero)
    spec = exchange.spec
    try:
        capacity = extension.capacity(part.read(), spec)
        names = {name for table in spec.teachers for name in table}
        unlike = of_teachers(others, spec.teachers)
        capacity.num_given_models = len(names if options.get("strategies") else unlike)
        capacity.require_store_room({name: other.read() for name, other in unlike.items()})
        capacity.require_frames_fit()
        capacity.require_memory(part, ranks, validates=options["validate"] is not None)
    except ConfigError:
        exchange.close()
        raise
    await_start(os.environ.get(START_FILE_VARIABLE))
    codistiller = extension.make(
        part,
        spec.codistillation,
        exchange,
        teachers=spec.teachers,
        members=spec.members,
        num_students=spec.num_students,
        snapshots_on_device=spec.frames.device == "model",
        process_group=ranks.group,
        run=spec.run,
        teacher_models=others,
        **options,
    )
    codistiller.report(FramesDescribed(has_predictions=predictions is not None))
    codistiller.reporter.reports_progress = True
    codistiller.times.start()
    codistiller.write_retries.patience_s = WRITE_PATIENCE_S
    if launch is None or launch.group.program is not None:  # the reference loop loses nothing by a restart
        codistiller.ending.subscribe_to_states(functools.partial(_tell_state, launch, exchange, ranks))
        codistiller.loop_errors.watch_handlers()
    preemption.listen()
    atexit.register(codistiller.close_at_exit)
    sys.excepthook = functools.partial(_tell_last_step, weakref.ref(codistiller), sys.excepthook)
    if virtual is not None:
        virtual.begin(codistiller)
    return codistiller


def await_start(start_file: str | Path | None) -> None:
    """Wait until whoever has started several sites on this machine lets them train."""
    while start_file and not Path(start_file).exists():
        time.sleep(POLL_S)


@contextlib.contextmanager
def _leaving(reached: LaunchSpec | Attachment, why: str) -> Iterator[None]:
    """If this raises ConfigError, a job reports to its node `why` it leaves."""
    try:
        yield
    except ConfigError:
        if isinstance(reached, Attachment) and reached.link is not None:
            reached.link.close(0, why)
        raise


def _tell_state(launch: LaunchSpec | None, exchange: GroupExchange, ranks: Ranks, state: RunState) -> None:
    """The `state` in which an exit would leave the run."""
    exchange.is_unfinished = state is RunState.BEGUN
    if state is RunState.FINISHED:
        with awaiting_rank_zero(ranks):  # any rank may fail in its next line
            exchange.record_finish()
    elif launch is not None and ranks.rank == 0:
        with contextlib.suppress(OSError):  # a full disk must not end the training
            if state is RunState.BEGUN:
                launch.unfinished_path.touch(FILE_MODE)
            else:
                launch.unfinished_path.unlink(missing_ok=True)


def _tell_last_step(
    joined: Callable[[], CoreCodistiller | None], show: Callable[..., Any], *error: Any
) -> None:
    """Handle an uncaught exception. Steps are only counted now and then, so the node does not know of the last ones."""
    show(*error)
    if (codistiller := joined()) is not None:
        codistiller.report(StepsCounted(codistiller.num_steps, 0.0, 0.0, 0.0))


def _prepare(model: nn.Module, launch: LaunchSpec | None) -> None:
    """Raise UserError unless the ranks and the model are ready to meet their node."""
    if launch is not None:
        prepare_launch(launch)
    num_ranks = int(os.environ.get("WORLD_SIZE", "1"))
    if num_ranks > 1 and not dist.is_initialized():
        raise GroupError(
            f"there are {num_ranks} ranks: call torch.distributed.init_process_group before p2pcodistill.join"
        )
    _refuse_flattened(model)


def _refuse_lazy(model: nn.Module, what: str) -> None:
    """Raise ConfigError if a tensor of `model` only gets its shape in the first forward pass."""
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if nn.parameter.is_lazy(tensor):
            raise ConfigError(
                f"{what} has a lazy layer, so its {name!r} has no shape yet: call it on one batch before "
                "p2pcodistill.join or the trainer, or give the layer its input size"
            )


def _join_once(spec: LaunchSpec) -> None:
    """Raise GroupError if this launch has joined already, be it in this process or in another one that it has started."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise GroupError(
            "the script runs again in each process that it starts, such as the workers of a DataLoader: move its "
            'training into a function, and call that under if __name__ == "__main__":'
        )
    mark = Path(spec.link_address.removeprefix("ipc://")).with_name(f"joined-{spec.link_token}")
    try:
        mark.touch(exist_ok=False)
    except FileExistsError:
        raise GroupError(
            "p2pcodistill.join was called twice, but a node trains one model, once: use a separate node and run for each "
            "model, and for each new training. A script that starts ranks of its own needs group.num_ranks = 1, and has to "
            "call torch.distributed.init_process_group in them before it joins"
        ) from None


def prepare_launch(launch: LaunchSpec) -> None:
    """Tie this process to the node that has launched it, and report mistakes to it."""
    die_with_parent()
    sys.excepthook = functools.partial(_tell_node_why, launch, sys.excepthook)


def find_node(
    launch: LaunchSpec | None, *, is_rank_zero: bool, spec_type: type[CoreSpec]
) -> LaunchSpec | Attachment:
    """What this rank has of its node, whether it belongs to a `launch` or else to a job. Raises GroupError if this launch
    has joined already, and what `attach` raises."""
    if launch is not None and is_rank_zero:
        _join_once(launch)
    with without_traceback():
        return launch or attach(CONNECT_TIMEOUT_S, spec_type)


def connect(
    reached: LaunchSpec | Attachment, part: ModelPart, others: Mapping[str, ModelPart], *, is_rank_zero: bool
) -> GroupExchange:
    """The exchange of this rank. Its teachers have models like `part`, except for those among the `others`."""
    others = of_teachers(others, (reached.spec if isinstance(reached, Attachment) else reached).teachers)
    schema, schemas = part.schema(), {name: other.schema() for name, other in others.items()}
    make_exchange = virtual.connect if (virtual := virtual_time.of(reached)) else GroupExchange
    return make_exchange(
        reached,
        is_rank_zero=is_rank_zero,
        max_frame_bytes=max(map(_max_frame_bytes, (schema, *schemas.values()))),
        schema=schema,
        schemas=schemas,
        cuts=part.cuts(),
        gpu=gpu_of(part.module),
    )


def _tell_of_frozen(model: nn.Module) -> None:
    """Say what it costs to publish everything if most weights are frozen."""
    frozen, trained = (
        sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad is is_trained)
        for is_trained in (False, True)
    )
    if frozen > trained:
        warn(
            f"{frozen:,} of the model's {frozen + trained:,} parameters are frozen, but take memory for each teacher, and "
            'may have to travel: if they stay frozen, p2pcodistill.join(model, published="trained") leaves them at home'
        )


def _refuse_flattened(model: nn.Module) -> None:
    """These two keep a rank's share of the weights in flat buffers, from which no teacher can be made."""
    is_zero_3 = any(hasattr(parameter, "ds_id") for parameter in model.parameters())
    if is_zero_3 or any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise ConfigError(
            f"{'ZeRO-3' if is_zero_3 else 'FSDP1 (FullyShardedDataParallel)'} is not supported: use FSDP2 (fully_shard), "
            "or DistributedDataParallel"
        )


def report_error_to_node(spec: LaunchSpec, error: BaseException) -> None:
    """Report to the node an `error` that only the user can fix, so that it does not launch the workers again, or one of
    the machine.

    Exit statuses cannot carry this, because torchrun does not pass them on.
    """
    if isinstance(error, BeginAgainError):
        write_whole(spec.begin_again_path, f"{error}\n".encode())
    elif isinstance(error, OSError | UserError) and may_pass(error):
        write_whole(spec.machine_error_path, f"{error}\n".encode())
    elif isinstance(error, UserError):
        write_whole(spec.error_path, f"{error}\n".encode())


def _tell_node_why(
    spec: LaunchSpec, show: Callable[..., Any], kind: type, error: BaseException, at: Any
) -> None:
    """Handle an exception that a user's script has not caught: show it as usual, and report it to the node."""
    report_error_to_node(spec, error)
    show(kind, error, at)


def read_launch[Launch: LaunchSpec](launch_type: type[Launch]) -> Launch | None:
    """The node's settings for its ranks; None if no node has started this process. Raises ConfigError."""
    path = os.environ.get(GROUP_SPEC_VARIABLE)
    if path is None:
        return None
    try:
        table = json.loads(Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{GROUP_SPEC_VARIABLE} names {path}, which cannot be read: {error}") from None
    return parse_model(launch_type, table, source=path)


def _max_frame_bytes(schema: Schema) -> int:
    # Generous, because the schema is a better reason to refuse another model's frame than its size.
    return 16 * sum(math.prod(shape) for _, shape in schema.tensors.values()) + _FRAME_SLACK_BYTES
