"""Distillation on text sampled from the teachers, from which a language model learns what only their training data
contain.

    loss += written_text_weight * psi(p_j(x), p_i(x))    for x sampled from teacher j

Teachers are used round-robin, one per step. Neither the gate nor the fitted distillation weights apply: they evaluate a
teacher on this site's data, where one that was trained on another subject does badly. The text is generated here, used
once, and never stored.

A teacher's version is skipped if it predicts neither this site's text nor text sampled from an earlier version, which
stands in for the teacher's own data. So a teacher that is broken from its first version on is only skipped if its
predictions are not finite.

Axes of tensors: B sequences, T tokens of a sequence, P positions of all sequences, V tokens of the vocabulary.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.losses.batch_checks import are_finite_classes
from p2pcodistill.core.losses.head_logits import gather_logits
from p2pcodistill.core.models.forward import State
from p2pcodistill.core.models.sharding import has_shards
from p2pcodistill.core.models.trial_runs import is_transient_error
from p2pcodistill.core.strategies.base import Batch, Context, TeachingStrategy
from p2pcodistill.core.teachers.generation import TextRunner, tokens_in
from p2pcodistill.core.teachers.schedule import distillation_weight, teachers_due
from p2pcodistill.core.telemetry.training_events import TeacherWrites
from p2pcodistill.core.words import named
from p2pcodistill.errors import ConfigError

MIN_BATCHES = 8
MAX_BATCHES = 32
WANTED_TOKENS = 1 << 14
"""The number of tokens to generate at a time. Each position takes a forward pass, which a small batch would use
poorly."""
MAX_ROW_TOKENS = 256
"""The maximum length of a generated sequence. For a training batch with longer sequences, more sequences are
generated."""
MAX_UNCACHED_TOKENS = 128
"""The maximum sequence length without a KV cache. Generating a sequence of T tokens then costs about T / 2 forward
passes."""
MAX_LOSS_RATIO = 0.9
"""A model counts as predicting a text if its loss is below this fraction of the loss of a uniform distribution."""
NUM_TRIED_UPDATES = 2
"""In this many first updates of a launch, distillation on generated text is run even if no teacher is active, so that
errors show early. Only in the second update has the optimizer allocated its state."""
_ADVICE = "pass join a function write=, or remove codistillation.written_text_weight"


class _VersionCheck(NamedTuple):
    """The result of checking a teacher's current version. The flags stay on the device until the next version is
    loaded."""

    is_sound: Tensor
    text_BT: Tensor
    knows_text: Tensor


class WrittenText(TeachingStrategy):
    """The strategy that `written_text_weight` selects."""

    name = "written_text"
    gathers_logits = True

    def setup(self, context: Context) -> None:
        self._context = context
        self._write = context.write
        self._bank = context.teachers
        self._config = context.config.model_copy(update={"weight": context.config.written_text_weight})
        self._is_sharded = has_shards(context.model)
        self._has_dry_run = False
        self._num_updates = 0
        self._is_trial_due = bool(self._bank.teachers)
        self._texts: dict[str, list[Tensor]] = {}
        self._known_texts: dict[str, Tensor] = {}
        self._checks: dict[str, _VersionCheck] = {}

    def _weight(self, step: int) -> float:
        return distillation_weight(self._config, step, self._context.burn_in_steps(step))

    def running(self, step: int) -> list[str]:
        """Return the teacher whose generated text the next update uses, if any."""
        usable = self._bank.versions.keys() - self._context.limits.expired
        names = [name for name in teachers_due(self._config, self._context.schedule, step) if name in usable]
        return [names[step % len(names)]] if names and self._weight(step) else []

    # A script may compile its whole step. Unlike `compiler.disable`, this does not import the compiler yet.
    @torch._disable_dynamo  # type: ignore[attr-defined]
    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """The weighted psi on a batch of written text, which has about as many tokens as `batch`."""
        if self._bank.teachers and not self._has_dry_run:
            self._dry_run(batch)
        name = next(iter(self.running(step)), None)
        if not self._is_trial_due:
            return None if name is None else self._distil(name, batch, step)
        self._is_trial_due = False
        with _as_config_error(
            "a step on written text fails", "remove the key, or let the model run on token ids alone"
        ):
            return self._try_teachers(batch) if name is None else self._distil(name, batch, step)

    def after_update(self, step: int) -> None:
        self._num_updates += self._has_dry_run
        self._is_trial_due = bool(self._bank.teachers) and self._num_updates < NUM_TRIED_UPDATES

    def _try_teachers(self, batch: Batch) -> Tensor:
        """Return a loss of 0 that takes the same passes and memory as a real one, so that errors show before burn-in
        ends."""
        tokens_BT = self._own_rows(batch)
        for name in self._bank.kinds:
            teacher = self._bank.teachers[name].module
            with torch.no_grad():
                if self._can_write(teacher, tokens_BT):
                    tokens_BT = self._written_batches(teacher, tokens_BT, 0).pop()
        return 0.0 * self._psi(name, tokens_BT)

    def _distil(self, name: str, batch: Batch, step: int) -> Tensor | None:
        teacher = self._bank.teachers[name].module
        with torch.no_grad():
            if not self._texts.get(name):
                own_BT = self._own_rows(batch)
                if not self._can_write(teacher, own_BT):
                    return None
                if name not in self._texts:
                    self._context.report(TeacherWrites(step, name))
                self._texts[name] = self._written_batches(teacher, own_BT, step)
            tokens_BT = self._texts[name].pop()
            if name not in self._checks:
                knows_text = self._beats_uniform(teacher, tokens_BT)
                is_sound = torch.ones_like(knows_text)
                if (known_BT := self._known_texts.get(name)) is not None:
                    is_sound = self._beats_uniform(teacher, known_BT) | self._beats_uniform(
                        teacher, self._own_rows(batch)
                    )
                self._checks[name] = _VersionCheck(is_sound, tokens_BT, knows_text)
        return self._weight(step) * self._psi(name, tokens_BT) * self._checks[name].is_sound

    def _psi(self, name: str, tokens_BT: Tensor) -> Tensor:
        further_inputs = self._context.teaching.further_inputs
        assert further_inputs is not None, "written text only comes with distillation"
        return further_inputs.psi(tokens_BT, {name: 1.0}, self._forward)

    def _forward(self, model: nn.Module, tokens_BT: Tensor, state: State) -> tuple[Tensor, State]:
        """Run the model, and rearrange its logits as the training loop does, so that the loop's `class_axis` applies."""
        logits, state = self._runner.run(model, tokens_BT, state)
        return self._context.gate.rearrangement.for_all_examples()(logits), state

    def after_load(self, teacher: str, step: int) -> None:
        if (last := self._checks.pop(teacher, None)) is None:
            return
        if not self._agreed(int(last.is_sound)):
            self._texts[teacher].clear()
            why = f"text that the model of {named(teacher)} writes is left out while that model is no better than guessing"
            self._context.warn(f"{why}: ask that site whether its run has diverged")
        elif self._agreed(int(last.knows_text)):
            self._known_texts[teacher] = last.text_BT

    def _beats_uniform(self, teacher: nn.Module, tokens_BT: Tensor) -> Tensor:
        """Whether the teacher's loss on the first few sequences is clearly below that of a uniform distribution."""
        tokens_BT = tokens_BT[: math.ceil(MAX_ROW_TOKENS / tokens_BT.shape[1])]
        # In deterministic mode, CUDA only has this loss for flat logits.
        logits_PV = self._logits(teacher, tokens_BT)[:, :-1].flatten(0, 1).float()
        num_classes = logits_PV.shape[1]
        labels_P = tokens_BT[:, 1:].flatten().to(logits_PV.device, torch.int64).clamp_max(num_classes - 1)
        return functional.cross_entropy(logits_PV, labels_P) < MAX_LOSS_RATIO * math.log(num_classes)

    def _agreed(self, number: int) -> int:
        """Return the minimum of `number` over the ranks if the model is sharded, since all ranks then have to make the
        same forward passes. Otherwise, return it unchanged."""
        return self._context.ranks.min_max(number)[0] if self._is_sharded else number

    def _can_write(self, teacher: nn.Module, own_BT: Tensor) -> bool:
        """Whether text can be sampled from this teacher. A script's own sampler may fail on a diverged teacher, so its
        logits are checked first, which synchronises with the device."""
        return self._write is None or bool(
            self._agreed(int(are_finite_classes(self._logits(teacher, own_BT[:1]))))
        )

    def _own_rows(self, batch: Batch) -> Tensor:
        """Return tokens of the training `batch`, in the shape of a generated batch."""
        tokens_BT = tokens_in(batch.inputs, batch.targets)
        num_tokens = self._agreed(
            tokens_BT.shape[1] if self._write else min(tokens_BT.shape[1], MAX_ROW_TOKENS)
        )
        num_rows = max(1, round(tokens_BT.numel() // num_tokens * self._config.teacher_batch_share))
        return tokens_BT.flatten()[: num_rows * num_tokens].view(num_rows, num_tokens)

    def _logits(self, teacher: nn.Module, tokens_BT: Tensor) -> Tensor:
        with _uncompiled():
            logits, _ = self._runner.run(teacher, tokens_BT)
        logits_BTV: Tensor = gather_logits(logits, keeps_head=False)
        return logits_BTV

    def _written_batches(self, teacher: nn.Module, own_BT: Tensor, step: int) -> list[Tensor]:
        num_batches = self._agreed(min(max(MIN_BATCHES, WANTED_TOKENS // own_BT.numel()), MAX_BATCHES))
        return [*self._written(teacher, own_BT, num_batches * len(own_BT), step).chunk(num_batches)]

    def _written(self, teacher: nn.Module, own_BT: Tensor, num_rows: int, step: int) -> Tensor:
        """Generate `num_rows` sequences with the length of those in `own_BT`."""
        num_tokens = own_BT.shape[1]
        if self._write is None:
            with _uncompiled():
                return self._runner.sample(teacher, own_BT, num_rows, step)
        text_BT = self._write(teacher, num_rows, num_tokens)
        if (
            not isinstance(text_BT, Tensor)
            or text_BT.is_floating_point()
            or text_BT.shape != (num_rows, num_tokens)
        ):
            raise ConfigError(
                f"write= has to return a tensor of token ids with {num_rows} rows of {num_tokens}, as it was asked"
            )
        return text_BT.to(own_BT, copy=True)  # it may have been made in inference mode

    @torch.no_grad()
    def _dry_run(self, batch: Batch) -> None:
        """Raise ConfigError at the first batch, instead of after burn-in, unless each teacher architecture can generate
        text."""
        self._runner = TextRunner(self._context.forward, batch.inputs)
        teachers = [self._bank.teachers[name].module for name in self._bank.kinds]
        with _as_config_error(
            "no text can be written", "it is for causal language models, so remove the key"
        ):
            own_BT = self._own_rows(batch)
            for teacher in teachers:
                self._require_causal(teacher, own_BT[0])
        with _as_config_error("no text can be written", "correct write=" if self._write else _ADVICE):
            for teacher in teachers:
                if self._can_write(teacher, own_BT):
                    self._logits(
                        teacher, self._written(teacher, own_BT if self._write else own_BT[:, :3], 2, 0)
                    )
        if self._runner.lacks_cache:
            cost = f"a teacher writes without a cache, which takes {own_BT.shape[1] // 2} forward passes a step: {_ADVICE}"
            if own_BT.shape[1] > MAX_UNCACHED_TOKENS:
                raise ConfigError(cost)
            self._context.warn(cost)
        self._has_dry_run = True

    def _require_causal(self, teacher: nn.Module, tokens_T: Tensor) -> None:
        half = len(tokens_T) // 2
        tokens_BT = torch.stack([tokens_T, torch.cat([tokens_T[:half], tokens_T[half:] // 2])])
        logits_BTV = self._logits(teacher, tokens_BT).float()
        if not self._context.gate.outputs.are_classes or logits_BTV.shape[:-1] != tokens_BT.shape:
            raise ValueError("the model's outputs are not logits of the shape (rows, tokens, vocabulary)")
        # The tolerance is for half precision.
        first_TV, second_TV = logits_BTV[:, :half].softmax(-1)
        if (first_TV - second_TV).norm() > 0.05 * first_TV.norm():
            raise ValueError("the model's predictions depend on later tokens, or on other rows")


def _uncompiled() -> contextlib.AbstractContextManager[None]:
    """Disable compilation. Generation changes the input shape at every token, which would exhaust the recompile limit
    that a teacher's blocks share with the student's."""
    stance: contextlib.AbstractContextManager[None] = torch.compiler.set_stance("force_eager")
    return stance


@contextlib.contextmanager
def _as_config_error(what: str, advice: str) -> Iterator[None]:
    """Convert exceptions from the script's functions to ConfigError. Transient errors, which a restart may resolve, are
    re-raised."""
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:
        if is_transient_error(error):
            error.add_note("This happened while codistillation.written_text_weight was tried.")
            raise
        why = " ".join(str(error).split())[:200]
        raise ConfigError(
            f"codistillation.written_text_weight is set, but {what} ({why}): {advice}"
        ) from error
