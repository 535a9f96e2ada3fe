"""Runs a script's `test` on a model. Whatever that function does, the script's model is as before afterwards."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, TypeAlias

import torch

from p2pcodistill.core.codistill.attempt import TrainingAttempt
from p2pcodistill.core.codistill.write_retries import WriteRetries
from p2pcodistill.core.diagnostics import note
from p2pcodistill.core.distributed.barriers import has_any_failed
from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.models.copying import in_eval_mode, same_random_numbers
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.base import Context
from p2pcodistill.core.words import some_of
from p2pcodistill.errors import ConfigError, MalformedError
from p2pcodistill.results.dependence import scramble, watching
from p2pcodistill.results.events import (
    MAX_FIGURE_NAME_CHARS,
    MAX_FIGURES,
    ModelNotTested,
    ModelTested,
    model_in_words,
)
from p2pcodistill.results.kept import KeptModel
from p2pcodistill.results.restoring import Backup

if TYPE_CHECKING:
    from p2pcodistill.federated.cross_site.evaluation import CrossSite

Test: TypeAlias = Callable[[Any], tuple[Mapping[str, Any], Any] | None]
"""`test(model)` returns named figures, and the number of examples that they were measured on."""
Scores: TypeAlias = tuple[dict[str, float], int]

FORM = 'named figures and the number of examples, such as ({"auc": 0.91}, 200)'
DIVERGED = "its weights are not finite, as its training has diverged"
_INDEPENDENT = (
    "test= gives the same figures for random weights: let it score the model that it is given, and not a moving average "
    "or a checkpoint"
)
_NO_ROOM = (
    "the site's own weights fit neither on the disk of its run folder nor into memory meanwhile: make room"
)
_MAX_REASON_CHARS = 300
_MAX_ROWS = 1 << 53


@dataclass(frozen=True, slots=True)
class Testing:
    """The `test` of the script at `site`. A subclass adds what a site with `cross_site` does."""

    site: str
    test: Test | None
    has_consensus: ClassVar[bool] = False

    def check(self, ranks: Ranks, warn: Callable[[str], None], *, has_shared: bool) -> None:
        """On every rank: raise ConfigError if the site could not take its part after training, and `warn` of a gap."""

    def across_sites(
        self, context: Context, attempt: TrainingAttempt, tester: Tester, retries: WriteRetries
    ) -> CrossSite | None:
        """What exchanges the kept models with the members, and tests theirs."""
        return None


def check_test(test: object) -> None:
    """Raise ConfigError unless this can be the `test` of `join`."""
    if test is not None and (not callable(test) or isinstance(test, torch.nn.Module)):
        raise ConfigError(
            f"test= is a {type(test).__name__}: give a function of the model that returns {FORM}"
        )


def read_result(result: object) -> Scores:
    """The figures and the rows that `test` has returned. An undefined figure is NaN. Raises ConfigError."""
    if not (isinstance(result, tuple | list) and len(result) == 2 and isinstance(result[0], Mapping)):
        raise ConfigError(f"test has returned a {type(result).__name__}: let it return {FORM}")
    figures, num_rows = result[0], _number("the number of examples", result[1])
    if not 0 < len(figures) <= MAX_FIGURES:
        raise ConfigError(f"test has returned {len(figures)} figures: let it return 1 to {MAX_FIGURES}")
    for name in figures:
        if not (isinstance(name, str) and name.isprintable() and 0 < len(name) <= MAX_FIGURE_NAME_CHARS):
            raise ConfigError(
                f"test has called a figure {name!r}: choose a name of 1 to {MAX_FIGURE_NAME_CHARS} printable characters"
            )
    if not (num_rows.is_integer() and 0 < num_rows < _MAX_ROWS):
        raise ConfigError(f"test has counted {num_rows:g} examples: let it return {FORM}")
    return {str(name): _number(repr(name), value) for name, value in figures.items()}, int(num_rows)


def _number(what: str, value: Any) -> float:
    with contextlib.suppress(TypeError, ValueError, RuntimeError, OverflowError):
        if not isinstance(value, str | bytes):
            return math.nan if value is None else float(value)
    raise ConfigError(f"test has returned a {type(value).__name__} for {what}: give a single number")


class Tester:
    """Calls `test` on every rank, and reports what it returns on rank 0. Without that function, it does nothing."""

    def __init__(self, test: Test | None, context: Context, kept: KeptModel, *, is_reported: bool) -> None:
        self.test, self._context, self._kept = test, context, kept
        self._is_reported = is_reported
        self.begin()

    def begin(self) -> None:
        """Forget the models that have been tested."""
        self.results: list[ModelTested] = []
        self.outputs: dict[str, Any] = {}
        """The data that `test` has stored on the site's own model, which the script may want to read."""
        self._has_probed, self._is_withheld = not self._is_reported, False

    def score(
        self, kind: str, owner: str, digest: str, part: ModelPart, load: Callable[[], None] | None = None
    ) -> None:
        """On every rank: test `part`, with the weights that `load` gives it."""
        if self.test is None:
            return
        scores, has_run = self._call(part, load)
        if isinstance(scores, str):
            self.skip(kind, owner, scores)
            return
        result, earlier = ModelTested(kind, owner, digest, scores[1], scores[0]), [*self.results]
        self.results.append(result)  # a script gets what its function has returned, in any case
        are_same = all(_are_same(scores, each) for each in earlier)
        is_tie = any(each.digest != digest for each in earlier)
        is_suspect = are_same and (has_run != [True] if is_tie else has_run == [False])
        was_withheld = self._is_withheld
        self._is_withheld &= are_same  # the first model may just be no better than random weights
        if is_suspect and not (self._has_probed or all(map(math.isnan, result.figures.values()))):
            self._has_probed = True
            self._is_withheld = _are_same(self._call(part, lambda: scramble(part))[0], result)
            self._call(part, load or (lambda: None))  # what the function writes must not be of random weights
        for each in [result] if self._is_withheld == was_withheld else self.results:
            if self._is_withheld:
                self.skip(each.kind, each.owner, _INDEPENDENT)
            else:
                self._context.report(each)

    def measure(self, part: ModelPart) -> dict[str, float] | None:
        """On every rank: the test metrics of `part` as it is, without recording them. None if there are none."""
        if self.test is None:
            return None
        scores, _ = self._call(part, None)
        return None if isinstance(scores, str) else scores[0]

    def _call(self, part: ModelPart, load: Callable[[], None] | None) -> tuple[Scores | str, list[bool]]:
        """What `test` returns on rank 0, or why it has failed, and what `watching` has found there."""
        assert self.test is not None, "there is something to call"
        context, result, has_run = self._context, None, set[bool]()
        error: Exception | None = None
        with (
            self._restoring(part) as backup,
            same_random_numbers(context.teachers.device),
            context.judge.asking(None),
        ):
            if load is not None and not backup.has_values:
                return _NO_ROOM, []
            try:
                if load is not None:
                    load()
                with in_eval_mode(part.module), watching(part) as has_run:
                    returned = self.test(part.module)
                if load is None:
                    self.outputs = backup.outputs()
                result = None if context.ranks.rank else read_result(returned)
            except (ConfigError, MalformedError) as caught:
                error = caught
            except (Exception, SystemExit) as caught:
                note("test has failed", caught)
                error = RuntimeError(f"test has raised {type(caught).__name__}: {caught}")
            if has_any_failed(context.ranks, error):
                return str(error or "test has failed on another rank: see the script's output"), []
        (figures, num_rows), found = context.ranks.broadcast_object([result, [*has_run]])
        return (figures, num_rows), found

    @contextlib.contextmanager
    def _restoring(self, part: ModelPart) -> Iterator[Backup]:
        folder = None if self._kept.path is None else self._kept.path.parent
        backup, is_alone = Backup(part, self._context.ranks, folder), True
        torch.clear_autocast_cache()  # within the script's autocast, it holds casts of other weights
        try:
            yield backup
            is_alone = False
        finally:
            torch.clear_autocast_cache()
            if lost := backup.restore(is_alone=is_alone):
                saved = f" The kept model is in {self._kept.path}" if self._kept.path else ""
                self._context.warn(
                    f"test= has changed {some_of(lost)}, which cannot be undone, so the script's model and further "
                    f"figures may be wrong: let it work on a copy.{saved}",
                    topic="restoring",
                )

    def skip(self, kind: str, owner: str, reason: str) -> None:
        """Say why there are no figures of this model."""
        if self.test is not None and not self._context.ranks.rank:
            line = reason.partition("\n")[0][:_MAX_REASON_CHARS].encode(errors="replace").decode()
            note(f"the site could not test {model_in_words(kind, owner)}: {line}")
            self._context.report(ModelNotTested(kind, owner, line))


def _are_same(scores: Scores | str, tested: ModelTested) -> bool:
    """As text, NaN equals NaN."""
    return repr(scores) == repr((tested.figures, tested.num_rows))
