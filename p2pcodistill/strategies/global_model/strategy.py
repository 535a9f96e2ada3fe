"""The global model as a strategy. Rank 0 decides as a `Member`, and all ranks change their weights as it says."""

from __future__ import annotations

import math
import numbers
from collections.abc import Collection, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any

import torch
from torch import Tensor

from p2pcodistill.checkpoint.initial_weights import Start
from p2pcodistill.config.global_model import MAX_WEIGHT, GlobalModelConfig
from p2pcodistill.errors import ConfigError
from p2pcodistill.strategies.base import Batch, Context, Evaluate, Exchanging, unmeasured
from p2pcodistill.strategies.checks.inference import Inference
from p2pcodistill.strategies.global_model.contribution import MAX_CLASSES, Contribution, Layout, Note
from p2pcodistill.strategies.global_model.ending import Ending, Result
from p2pcodistill.strategies.global_model.harm import find_harmful, suspects_of
from p2pcodistill.strategies.global_model.history import MAX_COUNT, History, Roster
from p2pcodistill.strategies.global_model.member import Member, Origin
from p2pcodistill.strategies.global_model.memory import Memory
from p2pcodistill.strategies.global_model.resuming import Saved, Unpublished
from p2pcodistill.strategies.global_model.shares import class_rarities, label_shift
from p2pcodistill.strategies.global_model.weights import Weights, forget_moments
from p2pcodistill.teachers.part import ModelPart
from p2pcodistill.telemetry.training_events import GlobalModelJoined, WorkerWarned


@dataclass(frozen=True, slots=True)
class LocalTraining:
    """What a training loop knows of its site; see `join`, which takes each of these."""

    optimizer: torch.optim.Optimizer | None = None
    weight: float | None = None
    class_counts: Sequence[float] | Tensor | None = None
    num_steps: int | None = None


@dataclass(slots=True)
class _Orders:
    """What rank 0 tells all ranks at a sync. Each of the last four is followed by a vector."""

    stop_requested: bool = False
    is_held: bool = False
    step: int = 0
    teaching_share: float = 0.0
    resets_optimizer: bool = False
    replaces: bool = False
    adds: bool = False
    remembers: bool = False
    shifts_labels: bool = False


class GlobalModel(Exchanging):
    """All members of `roster` train one model; the package's docstring has the formula."""

    name = "global_model"
    is_tied_to_run = True

    def __init__(self, config: GlobalModelConfig, roster: Roster, local: LocalTraining) -> None:
        """Raises ConfigError for a weight or class counts that no site can have."""
        self._config, self._roster, self._local = config, roster, local
        self.describe_site()
        self._orders = _Orders(is_held=True)
        self._member: Member | None = None
        self._saved: Mapping[str, Any] | None = None
        self._memory: Memory | None = None
        self._ending: Ending | None = None
        self._shift_K: Tensor | None = None
        self._far_ahead: list[str] = []
        self._teaching: dict[str, float] = {}
        """The members that teach instead of training along, each with its share in that."""
        self._pooled: list[tuple[str, int, float]] = []
        self._is_start_pooled = False
        self._gone: list[str] = []
        """Members that had finished far ahead when the training checkpoint was written."""
        self._has_polled = self._has_begun = self._has_published_last = self._is_stale = False
        self._has_saved_start = False
        self._data_digest = self._trained_digest = ""
        self._num_new_steps = 0

    @property
    def wants_class_counts(self) -> bool:
        return self._config.corrects_label_shift

    def describe_site(self, **known: Any) -> None:
        self._local = local = replace(self._local, **known)
        self._weight = _weight_of(self._config, local.weight)
        self._num_steps = _steps_of(local.num_steps)
        self._class_counts = _counts_of(local.class_counts) if self.wants_class_counts else None

    def describe_data(self, digest: str) -> None:
        self._data_digest = digest

    def setup(self, context: Context) -> None:
        self._context, self._part = context, context.teachers.student
        self._is_lead = context.ranks.place[0] == 0
        self._inference = Inference(context, distils=self.distils)
        self._layout = Layout(self._part.read())
        self._weights = Weights(self._part, self._layout)
        self._read_start()

    def take_start(self) -> None:
        assert not self._has_polled, "nothing has been built on the start yet"
        self._is_start_pooled = True
        self._read_start()

    def _read_start(self) -> None:
        samples, (start_N, buffers) = Start(self._part.read()), self._weights.read()
        if self._has_saved_start:
            return
        self._samples, self._start_N, self._buffers = samples, start_N, buffers
        self._aligned_N = self._start_N
        """On rank 0: the weights without the progress that the site has made since its last exchange."""

    # --- during training ---------------------------------------------------------------------------------------------

    @property
    def part(self) -> ModelPart:
        """The part of the student that travels."""
        return self._part

    @property
    def distils(self) -> bool:
        return self._config.distillation_weight > 0

    @property
    def is_held(self) -> bool:
        return self._orders.is_held

    @property
    def stop_requested(self) -> bool:
        return self._orders.stop_requested

    @property
    def published_steps(self) -> int:
        return self._orders.step

    @property
    def logit_shift(self) -> Tensor | None:
        return self._shift_K

    def running(self, step: int) -> Collection[str]:
        return (self.name,) if self._orders.teaching_share else ()

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        self.last_loss = None
        if self.distils:
            batch = self._inference.check(batch)
        if self._memory is None or not self._orders.teaching_share:
            return None
        psi = self._memory.loss(batch)
        self.last_loss = psi.detach()
        return self._config.distillation_weight * self._orders.teaching_share * psi

    def after_update(self, step: int) -> None:
        self._inference.after_update(step)
        context, self._has_published_last = self._context, False
        self._num_new_steps += 1
        if (
            not self._has_begun
        ):  # this update was made without the others' contributions, and is replaced by them
            self.poll()
        elif step % context.config.exchange_interval_steps == 0 and step != self._num_steps:
            self._exchange(is_final=False)
            self._sync(replaces=True)
        elif context.ranks.place[1] == 1 or step % context.config.agreement_interval_steps == 0:
            self._sync()
        self._exchange_if_stopped()

    def poll(self) -> None:
        if not self._has_polled:
            self._has_polled = True
            unpublished = self._read_unpublished()
            if self._is_lead:
                self._member = self._make_member(unpublished)
        self._sync()
        self._exchange_if_stopped()

    def _exchange_if_stopped(self) -> None:
        """So that a restart loses nothing. The request may also come while the site waits for others."""
        if self.stop_requested and self._num_new_steps and self._has_begun:
            self._exchange(is_final=False)

    def before_last_publish(self, step: int) -> None:
        if self._has_begun and not self._has_published_last and not self.stop_requested:
            self._exchange(is_final=True)
            self._has_published_last = True

    def _make_member(self, unpublished: Unpublished | None) -> Member:
        context, layout, counts = self._context, self._layout, self._class_counts
        assert context.exchange is not None, "a student on its own has no such strategy"
        note = Note(
            num_steps=self._num_steps,
            interval_steps=context.config.exchange_interval_steps,
            weight=self._weight,
            class_rarities=b"" if counts is None else class_rarities(counts),
            history=History(self._config.stage, heard={}),
        )
        empty = Contribution(note, layout.zeros(), layout.zeros(torch.int8), self._buffers)
        saved = None if self._saved is None else Saved.of(self._saved, empty, unpublished)
        context.report(GlobalModelJoined([*self._roster.others], self._weight, counts is not None))
        origin = Origin(layout, self._start_N, self._samples, empty, self._num_spent(), self._is_start_pooled)
        return Member(self._roster, self._config, origin, saved, context.exchange, context.clock)

    def _num_spent(self) -> int:
        """How many of its planned steps the site cannot make any more, even if it has to begin again."""
        return 0

    def _exchange(self, *, is_final: bool) -> None:
        """Contribute what has been learnt since the last time. Only a sharded model needs all ranks for this."""
        num_steps, self._num_new_steps = self._num_new_steps, 0
        member, optimizer, is_sharded = self._member, self._local.optimizer, self._part.is_sharded
        if member is None and not is_sharded:
            return
        self._part.check_frozen()
        wants_importance = member is not None and member.wants_importance and not is_final
        if is_sharded:
            wants_importance = bool(self._repeat([wants_importance])[0])
        moments_N = None
        if wants_importance and optimizer is not None:
            moments_N = self._weights.read_second_moments(optimizer)
        weights_N, buffers = self._weights.read()
        if member is not None:
            member.contribute(weights_N - self._aligned_N, num_steps, buffers, moments_N, is_final=is_final)
            self._aligned_N = weights_N

    def _sync(self, *, replaces: bool = False) -> None:
        """Bring what has arrived into the weights of all ranks. With `replaces`, they become the global model."""
        vectors: list[Tensor] = []
        if self._member is not None:
            self._orders, vectors = self._decide(self._member, replaces=replaces)
        if self._context.ranks.place[1] > 1:
            stop, held, step, share, *kinds = self._repeat(astuple(self._orders))
            self._orders = _Orders(bool(stop), bool(held), int(step), share, *map(bool, kinds))
        orders, take = self._orders, iter(vectors)

        def receive(size: int = self._layout.num_weights) -> Tensor:
            vector = next(take) if self._is_lead else torch.empty(size, dtype=torch.float32, device="cpu")
            self._context.ranks.repeat(vector)
            return vector

        if orders.resets_optimizer and self._local.optimizer is not None:
            forget_moments(self._local.optimizer)
        if orders.replaces:
            self._weights.write(receive())
            self._has_begun, self._num_new_steps = True, 0
        if orders.adds:
            self._weights.add(receive())
        if orders.remembers:
            self._memory = self._memory or Memory(self._context, self._layout)
            self._memory.remember(receive())
        if orders.shifts_labels and self._class_counts is not None:
            self._shift_K = receive(len(self._class_counts)).to(self._context.teachers.device)

    def _decide(self, member: Member, *, replaces: bool) -> tuple[_Orders, list[Tensor]]:
        changed = member.listen()
        is_held = member.must_wait(self._num_new_steps if self._has_begun else 0)
        if member.catch_up():
            changed.add(self._roster.site)
            is_held = member.must_wait(0)
        orders = _Orders(member.stop_requested, is_held, member.own.note.step, self._orders.teaching_share)
        orders.resets_optimizer, member.has_diverged = member.has_diverged, False
        if not member.has_greeted:
            return orders, []
        global_N, vectors = member.total.weights_N, []
        if not self._has_begun and member.own.note.step > (self._saved or {}).get("step", 0):
            self._weights.write_running_statistics(
                member.own.buffers
            )  # its last frame is later than any checkpoint
        self._is_stale |= bool(changed)
        is_due = self._is_stale and not is_held and not self._has_published_last
        if (
            replaces or not self._has_begun or (is_due and not self._num_new_steps)
        ):  # no progress has to be kept
            orders.replaces, self._is_stale = True, False
            vectors.append(global_N)
            self._aligned_N = self._weights.rounded(global_N)
        elif is_due and self._weights.is_exact:
            orders.adds, self._is_stale = True, False
            vectors.append(global_N - self._aligned_N)
            self._aligned_N = global_N.clone()
        if changed or orders.replaces:
            self._far_ahead = member.far_ahead([*self._far_ahead, *self._gone])
            before, self._teaching = self._teaching, self._teachers_of(member)
            orders.teaching_share = sum(self._teaching.values())
            if changed.intersection(self._teaching) or self._teaching.keys() - before.keys():
                orders.remembers = True
                vectors.append(global_N)
        notes = member.fellows.notes
        pooled = [(name, note.history.stage, note.weight) for name, note in notes.items()]
        if pooled != self._pooled:
            self._pooled, weights = pooled, member.total.weights
            self._pool_buffers(member)
            if self._class_counts is not None:
                orders.shifts_labels = True
                told = [replace(note, weight=weights[name]) for name, note in notes.items()]
                vectors.append(label_shift(self._class_counts, told))
        return orders, vectors

    def _pool_buffers(self, member: Member) -> None:
        """Let a model that scales its inputs by statistics of its data take those of all members, as that of `table` does.
        DistributedDataParallel passes its buffers on to the other ranks."""
        if (pool := getattr(self._part.module, "pool_buffers", None)) is not None:
            weights = member.total.weights
            for warning in pool(
                {name: (weights[name], each.buffers) for name, each in member.total.counted.items()}
            ):
                self._context.report(WorkerWarned(warning))

    def _teachers_of(self, member: Member) -> dict[str, float]:
        """The members that do not train along, each with its share of all weight. Of one that has left early, only the part
        of its training that it has done counts: a model that has hardly begun to learn would hold the others back."""
        if not self._config.distillation_weight or self._context.gate.outputs.kind == "none":
            return {}
        notes, weights = member.others, member.total.weights
        done = {
            name: (notes[name].history.stage - 1 + notes[name].done_share) / self._config.stage
            for name in member.absent
            if name in notes
        }
        done |= dict.fromkeys(self._far_ahead, 1.0)
        return {name: share * weights[name] / sum(weights.values()) for name, share in done.items() if share}

    def _repeat(self, numbers: Sequence[float]) -> list[float]:
        """The numbers of rank 0."""
        tensor = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        self._context.ranks.repeat(tensor)
        repeated: list[float] = tensor.tolist()
        return repeated

    # --- the end -----------------------------------------------------------------------------------------------------

    def finish(self, evaluate: Evaluate, step: int) -> bool | None:
        """Give the student the global model. With a real `evaluate`, also name the members that harm it at this site."""
        if not self._has_begun:
            self.poll()
            return None
        self.before_last_publish(step)
        member, result = self._member, None
        if member is not None:
            self._ending = self._ending or Ending(member)
            result = self._ending.poll()
        is_done, stop = self._repeat([result is not None, member is not None and member.stop_requested])
        self._orders.stop_requested = bool(stop) and not is_done
        if not is_done:
            return None
        harmful = {} if evaluate is unmeasured else self._find_harmful(evaluate, result)
        self._adopt(result)
        if self._ending is not None and result is not None:
            self.result = replace(
                self._ending.describe(result), harmful=harmful, has_unseen_data=self._has_unseen_data()
            )
            self._context.report(self.result)
        return True

    def _has_unseen_data(self) -> bool:
        """Whether the site has other data than it has trained on, as far as their size and their digest show."""
        member = self._member
        if member is None or member.has_trained or not member.own.note.step:
            return False
        is_resized = self._config.weight is None and member.own.note.weight != self._weight
        return is_resized or len({self._trained_digest, self._data_digest} - {""}) > 1

    def _adopt(self, result: Result | None, without_N: Tensor | None = None) -> None:
        """Give all ranks the `result` of rank 0, less what is `without_N`."""
        weights_N, buffers = self._layout.zeros(), self._buffers
        if result is not None:
            weights_N = result.weights_N if without_N is None else result.weights_N - without_N
            buffers = buffers | result.buffers
        for tensor in (weights_N, *buffers.values()):
            if tensor.numel():
                self._context.ranks.repeat(tensor.reshape(-1).view(torch.uint8))
        self._weights.write(weights_N, buffers)

    def _find_harmful(self, evaluate: Evaluate, result: Result | None) -> dict[str, list[float]]:
        suspects = {} if self._member is None else suspects_of(self._roster.site, self._member.total)
        num_suspects = int(self._repeat([len(suspects)])[0])
        if not num_suspects:
            return {}
        losses = []
        for without_N in [None, *(suspects.values() if self._is_lead else [None] * num_suspects)]:
            self._adopt(result, without_N)
            losses.append(evaluate())
        return find_harmful(losses[0], dict(zip(suspects, losses[1:], strict=False)))

    # --- restarts ----------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any] | None:
        if not self._is_lead:
            return None
        state: dict[str, Any] = {
            "start": self._start_N,
            "samples": self._samples.state_dict(),
            "own": self._saved,
            "gone": self._gone,
            "is_start_pooled": self._is_start_pooled,
            "data_digest": self._trained_digest,
        }
        if (member := self._member) is not None and member.has_greeted:
            if self._has_begun and self._num_new_steps:
                member.note_training()
            if member.has_trained or self._num_new_steps:
                state["data_digest"] = self._data_digest
            others = member.others
            state["gone"] = sorted(
                {*self._gone, *(name for name in self._far_ahead if name in others and others[name].is_final)}
            )
            saved = Saved(member.own, before=member.absences.before)
            state["own"] = saved.state_dict() | {"unpublished": self._describe_unpublished(member)}
        return state

    def _describe_unpublished(self, member: Member) -> dict[str, Any] | None:
        """The progress since the last exchange, which a crash would lose although the training checkpoint holds it."""
        if member.unpublished is not None:
            return {"num_steps": member.unpublished.num_steps, "progress": member.unpublished.progress_N}
        if not (self._has_begun and self._num_new_steps):
            return None
        if self._part.is_sharded:  # this rank cannot read the weights alone
            return {"num_steps": self._num_new_steps, "aligned": self._aligned_N}
        return {"num_steps": self._num_new_steps, "progress": self._weights.read()[0] - self._aligned_N}

    def _read_unpublished(self) -> Unpublished | None:
        """The inverse of that. On every rank, while the model has the weights of the training checkpoint."""
        saved = (self._saved or {}).get("unpublished")
        if saved is None and not self._part.is_sharded:
            return None
        weights_N, buffers = self._weights.read()
        if saved is None:
            return None
        progress_N = saved["progress"].cpu() if "progress" in saved else weights_N - saved["aligned"].cpu()
        return Unpublished(progress_N, saved["num_steps"], buffers)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._is_lead and self._member is None:
            self._start_N, self._saved = state["start"].cpu(), state["own"]
            self._gone, self._has_saved_start = state.get("gone", []), True
            self._is_start_pooled = state.get("is_start_pooled", False)
            self._trained_digest = state.get("data_digest", "")
            self._samples.load_state_dict(state["samples"])

    def restart(self, step: int, *, teacher: str | None) -> None:
        """The global model replaces the weights of a training checkpoint."""
        self._has_begun, self._orders.is_held = False, True


def _weight_of(config: GlobalModelConfig, counted: float | None) -> float:
    """The weight that the site's file gives, or else its size to two digits: the others need not know it more exactly."""
    if config.weight is not None:
        return float(config.weight)
    if counted is None:
        raise ConfigError(
            "the global model needs to know how much this site counts: pass its number of training examples as "
            "weight= to p2pcodistill.join, codistil or the Lightning callback, or set global_model.weight in the site's file"
        )
    if not 0 < counted <= MAX_WEIGHT:
        raise ConfigError(f"weight= is this site's number of training examples, and cannot be {counted}")
    return float(f"{float(counted):.2g}")


def _steps_of(num_steps: object) -> int:
    """The site's `num_steps` as its note tells them."""
    if num_steps is None:
        return 0
    if (
        not isinstance(num_steps, numbers.Real)
        or not 0 <= float(num_steps) < MAX_COUNT
        or float(num_steps) % 1
    ):
        raise ConfigError(
            f"num_steps= is the whole number of updates that this site makes, and cannot be {num_steps}"
        )
    return int(float(num_steps))


def _counts_of(class_counts: Sequence[float] | Tensor | None) -> list[float] | None:
    if class_counts is None:
        return None
    try:
        counts = [float(count) for count in class_counts] if not isinstance(class_counts, Mapping) else []
    except (TypeError, ValueError):
        counts = []
    if not 2 <= len(counts) <= MAX_CLASSES or not all(0 <= count < math.inf for count in counts):
        raise ConfigError(
            f"class_counts= takes a list with the number of training examples of each of 2 to {MAX_CLASSES} classes, in "
            "the order of the logits, such as labels.bincount(minlength=num_classes)"
        )
    return counts
