"""Distillation on text that the teachers write, from which a language model learns what only they have read.

    loss += written_text_weight * psi(p_j(x), p_i(x))    for x sampled from teacher j

The teachers take turns, step by step. Neither the gate nor the fitted weights have a say: they judge a teacher on this
site's data, where one that knows another subject does badly. The text is made here, used once, and never stored.

A version is left out if it knows neither this site's text nor text that an earlier version wrote, which stands in for the
teacher's own data. So a teacher that has been ruined from its first version on is only left out if it is not finite.

Axes of tensors: B rows of text, T tokens of a row, V tokens of the vocabulary.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pcodistill.core.strategies.base import Batch, Context, Teaching
from p2pcodistill.core.teachers.batch_checks import are_finite_classes
from p2pcodistill.core.teachers.head_logits import gather_like, gather_logits
from p2pcodistill.core.teachers.schedule import distillation_weight, teachers_due
from p2pcodistill.core.teachers.sharding import has_shards
from p2pcodistill.core.teachers.writing import TextRunner, tokens_in
from p2pcodistill.core.telemetry.training_events import TeacherWrites, WorkerWarned
from p2pcodistill.errors import ConfigError

MIN_BATCHES = 8
MAX_BATCHES = 32
WANTED_TOKENS = 1 << 14
"""How much is written at a time. Each position takes a forward pass, which few rows would leave mostly idle."""
MAX_ROW_TOKENS = 256
"""A batch with longer rows is matched by more rows of this length."""
MAX_UNCACHED_TOKENS = 128
"""Without a cache, a row costs as many forward passes as half its tokens."""
MAX_LOSS_RATIO = 0.9
"""A model knows a text if its loss is less than this share of the loss of guessing."""
_ADVICE = "pass join a function write=, or remove codistillation.written_text_weight"


class _Verdict(NamedTuple):
    """On the version of a teacher that is in use. The flags stay on the device until the next version is loaded."""

    is_sound: Tensor
    text_BT: Tensor
    knows_text: Tensor


class WrittenText(Teaching):
    """What `written_text_weight` selects."""

    name = "written_text"
    gathers_logits = True

    def setup(self, context: Context) -> None:
        self._context = context
        self._write = context.write
        self._bank = context.teachers
        self._config = context.config.model_copy(update={"weight": context.config.written_text_weight})
        self._is_sharded = has_shards(context.model)
        self._has_dry_run = False
        self._texts: dict[str, list[Tensor]] = {}
        self._known_texts: dict[str, Tensor] = {}
        self._verdicts: dict[str, _Verdict] = {}
        self._warned_of: set[str] = set()

    def running(self, step: int) -> list[str]:
        """The teacher that writes for the next update, if any."""
        usable = self._bank.versions.keys() - self._context.limits.expired
        names = [name for name in teachers_due(self._config, self._context.schedule, step) if name in usable]
        return [names[step % len(names)]] if names and distillation_weight(self._config, step) else []

    def loss(self, batch: Batch, step: int) -> Tensor | None:
        """The weighted psi on a batch of written text, which has about as many tokens as `batch`."""
        if self._bank.teachers and not self._has_dry_run:
            self._dry_run(batch)
        context = self._context
        if (name := next(iter(self.running(step)), None)) is None:
            return None
        teacher = self._bank.teachers[name].module
        with torch.no_grad():
            if not self._texts.get(name):
                own_BT = self._own_rows(batch)
                if not self._can_write(teacher, own_BT):
                    return None
                if name not in self._texts:
                    context.report(TeacherWrites(step, name))
                num_batches = self._agreed(
                    min(max(MIN_BATCHES, WANTED_TOKENS // own_BT.numel()), MAX_BATCHES)
                )
                text_BT = self._written(teacher, own_BT, num_batches * len(own_BT), step)
                self._texts[name] = [*text_BT.chunk(num_batches)]
            tokens_BT = self._texts[name].pop()
            if name not in self._verdicts:
                knows_text = self._knows(teacher, tokens_BT)
                is_sound = torch.ones_like(knows_text)
                if (known_BT := self._known_texts.get(name)) is not None:
                    is_sound = self._knows(teacher, known_BT) | self._knows(teacher, self._own_rows(batch))
                self._verdicts[name] = _Verdict(is_sound, tokens_BT, knows_text)
            theirs, _ = self._runner.run(teacher, tokens_BT)
        logits = context.gate.comparable(self._runner.run(context.model, tokens_BT)[0])
        theirs = gather_like(theirs, logits)
        outputs = context.gate.outputs
        is_finite = outputs.are_finite(theirs, logits, self._config.loss)
        psi = outputs.distillation_loss(logits, [theirs.where(is_finite, 0.0)], [1.0], self._config)
        return distillation_weight(self._config, step) * psi * is_finite * self._verdicts[name].is_sound

    def after_load(self, teacher: str, step: int) -> None:
        if (last := self._verdicts.pop(teacher, None)) is None:
            return
        if not self._agreed(int(last.is_sound)):
            self._texts[teacher].clear()
            if teacher not in self._warned_of:
                self._warned_of.add(teacher)
                why = f"text that the model of {teacher} writes is left out while that model is no better than guessing"
                self._context.report(WorkerWarned(f"{why}: ask that site whether its run has diverged"))
        elif self._agreed(int(last.knows_text)):
            self._known_texts[teacher] = last.text_BT

    def _knows(self, teacher: nn.Module, tokens_BT: Tensor) -> Tensor:
        """Whether it predicts the first few rows clearly better than guessing does."""
        tokens_BT = tokens_BT[: math.ceil(MAX_ROW_TOKENS / tokens_BT.shape[1])]
        logits_BVT = self._logits(teacher, tokens_BT)[:, :-1].float().mT
        labels_BT = tokens_BT[:, 1:].to(logits_BVT.device, torch.int64).clamp_max(logits_BVT.shape[1] - 1)
        return functional.cross_entropy(logits_BVT, labels_BT) < MAX_LOSS_RATIO * math.log(
            logits_BVT.shape[1]
        )

    def _agreed(self, number: int) -> int:
        """The lowest of the ranks' numbers if they share each model, and so have to make the same forward passes."""
        return self._context.ranks.min_max(number)[0] if self._is_sharded else number

    def _can_write(self, teacher: nn.Module, own_BT: Tensor) -> bool:
        """A script's sampler may fail on a teacher that has diverged. To find that out waits for the device."""
        return self._write is None or bool(
            self._agreed(int(are_finite_classes(self._logits(teacher, own_BT[:1]))))
        )

    def _own_rows(self, batch: Batch) -> Tensor:
        """Tokens of `batch`, in the shape of a written batch."""
        tokens_BT = tokens_in(batch.inputs, batch.targets)
        num_tokens = self._agreed(
            tokens_BT.shape[1] if self._write else min(tokens_BT.shape[1], MAX_ROW_TOKENS)
        )
        num_rows = max(1, round(tokens_BT.numel() // num_tokens * self._config.teacher_batch_share))
        return tokens_BT.flatten()[: num_rows * num_tokens].view(num_rows, num_tokens)

    def _logits(self, teacher: nn.Module, tokens_BT: Tensor) -> Tensor:
        logits_BTV: Tensor = gather_logits(self._runner.run(teacher, tokens_BT)[0], keeps_head=False)
        return logits_BTV

    def _written(self, teacher: nn.Module, own_BT: Tensor, num_rows: int, step: int) -> Tensor:
        """Rows as long as those of `own_BT`."""
        num_tokens = own_BT.shape[1]
        if self._write is None:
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
        """Raise ConfigError at the first batch, instead of after burn-in, unless teachers of each kind can write."""
        self._runner = TextRunner(self._context.forward, batch.inputs)
        teachers = [self._bank.teachers[name].module for name in self._bank.kinds]
        advice = "it is for causal language models, so remove the key"
        try:
            own_BT = self._own_rows(batch)
            for teacher in teachers:
                self._require_causal(teacher, own_BT[0])
            advice = "correct write=" if self._write else _ADVICE
            for teacher in teachers:
                if self._can_write(teacher, own_BT):
                    self._logits(
                        teacher, self._written(teacher, own_BT if self._write else own_BT[:, :3], 2, 0)
                    )
        except (ConfigError, torch.OutOfMemoryError):
            raise
        except Exception as error:  # the script's functions may raise anything
            why = " ".join(str(error).split())[:200]
            raise ConfigError(
                f"codistillation.written_text_weight is set, but no text can be written ({why}): {advice}"
            ) from error
        if self._runner.lacks_cache:
            cost = f"a teacher writes without a cache, which takes {own_BT.shape[1] // 2} forward passes a step: {_ADVICE}"
            if own_BT.shape[1] > MAX_UNCACHED_TOKENS:
                raise ConfigError(cost)
            self._context.report(WorkerWarned(cost))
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
