"""The codistiller that scripts get: the core's, with what the global model and sums add to a training loop."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn

from p2pcodistill.core.codistill.codistiller import CoreCodistiller
from p2pcodistill.core.codistill.collaboration import Collaboration
from p2pcodistill.core.codistill.finalization import FinalModelHandler
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.models.part import ModelPart
from p2pcodistill.core.strategies.averaging.strategy import Averaging
from p2pcodistill.errors import ConfigError
from p2pcodistill.results.conclusion import WriteAndTest
from p2pcodistill.results.events import ModelTested, ResultSpec
from p2pcodistill.results.kept import KeptModel
from p2pcodistill.results.testing import Testing

if TYPE_CHECKING:
    from p2pcodistill.federated.global_model.collaboration import GlobalModel
    from p2pcodistill.federated.global_model.events import GlobalModelFinished
    from p2pcodistill.federated.sums.summing import Sums, SumSetup


class Codistiller(CoreCodistiller):
    """Connects one rank's training loop to the other sites, in every training mode. Create it with
    `p2pcodistill.join`.

    Add `loss` to the training loss, call `step` after every optimizer step, and call `finish` after the last one.
    Every rank has its own codistiller, and all ranks must call `step` and `load_state_dict` at the same points.

    Each teacher (a neighbour's frozen model, from which this one distils) takes the memory of one copy of the model,
    or less if the site's configuration lowers `codistillation.teacher_precision`. If it sets
    `codistillation.published_average_decay`, rank 0 keeps another copy for the moving average that it publishes.
    Checkpoints are sent as differences from the previous one, so host memory holds that fp16 reference for this site
    and for each teacher. For a large model, these references are split across the ranks.
    """

    def __init__(
        self,
        model: nn.Module | ModelPart,
        config: CodistillationConfig,
        *,
        collaboration: GlobalModel | None = None,
        baseline: Collaboration | None = None,
        own_model_share: float = 0.0,
        sums: SumSetup | None = None,
        testing: Testing | None = None,
        result: ResultSpec | None = None,
        **options: Any,
    ) -> None:
        """For `join` and simulations, and not for scripts.

        Args:
            model: The student, or the part of it that travels.
            config: When and how it learns from its teachers.
            collaboration: The global model; None for a site that learns from teachers.
            baseline: The training mode of a simulated baseline such as FedAvg, in place of the site's own.
            own_model_share: That key of `[global_model]`.
            sums: What masked sums need; None without the table `[sums]`.
            testing: What is done with the kept model; None without `test` and `cross_site`.
            result: Where the kept model is written; None for nowhere.
            options: Those of `core.codistill.wiring.CodistillerOptions`.
        """
        self._testing, self._result_spec = testing, result
        self._global, self._sum_setup = collaboration, sums
        self._sums: Sums | None = None
        super().__init__(model, config, collaboration=baseline or collaboration, **options)
        self._has_global_weights = False
        self._resumed_step = 0
        self.own_model_share = own_model_share
        """That key of `[global_model]`; 0 without the table."""
        self.own_logit_shift: Tensor | None = None
        """A part of `logit_shift` that the other members are not told of."""

    def _make_conclusion(self) -> FinalModelHandler:
        testing = self._testing or Testing("", None)
        testing.check(self._ranks, self.context.warn, has_shared=not self._parts.exchanges_weights)
        self.kept = KeptModel(
            self.context,
            self._result_spec,
            self._collaboration.attempt,
            self._planned_steps,
            self.write_retries,
            has_consensus=testing.has_consensus,
        )
        if self._global is not None:
            self._global.finished_step = self.kept.earlier_step
        averaging = next((each for each in self._strategies if isinstance(each, Averaging)), None)
        made = WriteAndTest(
            self.context,
            self._run,
            self.kept,
            testing,
            averaging,
            self._global,
            is_connected=self.is_connected,
        )
        self._tester, self._cross_site = made.tester, made.cross_site
        return made

    def _step(self, num_tokens: int | None, *, is_last: bool) -> None:
        super()._step(num_tokens, is_last=is_last)
        if self._global is None or self._global.has_counted:
            self.kept.note_update(self.num_steps, may_repeat=self._global is None)

    def __reduce__(self) -> tuple[Any, ...]:
        """A finished codistiller is pickled as an idle one, without the teachers or anything else of the run."""
        if self._loop_end.finished_in is None and not self.validations.is_closed:
            raise TypeError(
                "a codistiller can only be pickled after finish(): until then, keep it out of what is saved, and save "
                "its state_dict()"
            )
        return idle_codistiller, (), {"_num_steps": self._num_steps, "_finished_in": 0}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        """Users' pickles have these keys."""
        self._num_steps, self._loop_end.finished_in = state["_num_steps"], state["_finished_in"]

    @property
    def tested(self) -> list[ModelTested]:
        """After `finish`: one record for each model that the `test` function of `join` has evaluated.

        A record has the model's `kind`, its `owner` (the site that trained it), the `digest` of its weights, the
        number of test examples `num_rows`, and the dictionary of metrics `figures`.
        """
        return self._tester.results

    @property
    def only_tests(self) -> bool:
        """Whether this site only tests the other sites' models. Its script should then call `finish` right after
        `join`."""
        return self._cross_site is not None and self._cross_site.only_tests

    @property
    def _may_only_teach(self) -> bool:
        return self.is_connected and not (self.only_tests or self.has_global_model or self._sum_setup)

    @property
    def exchanging(self) -> GlobalModel | None:
        """This rank's side of the global model, for integrations with libraries; None without one."""
        return self._global

    @property
    def has_global_model(self) -> bool:
        """Whether the sites train one global model, as set by `--global-model` or the table `[global_model]`."""
        return self._global is not None

    @property
    def global_model(self) -> GlobalModelFinished | None:
        """On rank 0, after `finish`: the digest of the global model, and which members contributed to it. Otherwise
        None."""
        return None if self._global is None else self._global.result

    @property
    def logit_shift(self) -> Tensor | None:
        """What `correct` adds to the logits of each class, if it corrects them; None if there is nothing to add."""
        shift_K = None if self._global is None else self._global.syncer.logit_shift
        return shift_K if shift_K is None or self.own_logit_shift is None else shift_K + self.own_logit_shift

    def correct(self, logits: Tensor) -> Tensor:
        """Adjust logits for label shift between the sites, before you compute the supervised loss.

        This needs a global model, and `class_counts` in `join`. The global model then predicts for the class
        frequencies of all members together. Pass the unadjusted logits to `loss`.

        Args:
            logits: The model's outputs.

        Returns:
            The adjusted logits, in the same shape, or `logits` itself if there is nothing to adjust.

        Raises:
            ConfigError: `logits` and `class_counts` differ in their number of classes.

        Examples:
            ```python
            loss = criterion(codistiller.correct(logits), targets) + codistiller.loss(logits, inputs, targets)
            ```
        """
        shift_K = self.logit_shift
        if shift_K is None or self._global is None or self._global.syncer.orders.omits_shift:
            return logits
        axis = self.context.gate.outputs.class_axis
        if logits.shape[axis] != len(shift_K):
            raise ConfigError(
                f"class_counts= has {len(shift_K)} classes, and the logits have {logits.shape[axis]}: count every class, "
                "also those that this site lacks"
            )
        return (logits.movedim(axis, -1) + shift_K.to(logits.device, non_blocking=True)).movedim(-1, axis)

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Temporarily load the current global model into the model, to evaluate or save it during training.

        Enter the context on every rank, between two optimizer steps. On exit, the local weights are restored
        exactly. They differ from the global model by this site's training since its last exchange. Without a global
        model, the weights do not change.

        The call does not wait for other sites. It uses the contributions that have arrived so far, so two sites'
        copies may differ by those still in transit.

        Memory: each rank keeps its local weights on the host, and rank 0 also the global model in float32.

        Returns:
            A context manager. Inside it, `step`, `finish` and `state_dict` raise an error.

        Examples:
            ```python
            with codistiller.global_weights():
                torch.save(model.state_dict(), f"global-{step}.pt")
            ```
        """
        if self._global is None or self._has_global_weights:
            yield
            return
        with self._global.interims.global_weights():
            self._has_global_weights = True
            try:
                yield
            finally:
                self._has_global_weights = False

    def _check_call(self, method: str) -> None:
        if method == "step" and self.only_tests:
            raise ConfigError(
                "this site has only_tests, and trains nothing: if p2pcodistill.site().only_tests, let the script call "
                "p2pcodistill.join(model, test=...).finish() in place of its training"
            )
        if (
            method == "step"
            and self._loop_end.finished_in
            and self.has_global_model
            and not self.stop_requested
        ):
            raise ConfigError(
                "the script trains on after finish(), which has fixed the global model of all members: call finish() once, "
                "after the last step. To go on from that model in a second stage, all sites run `p2pcodistill continue "
                "FILE`, or add --set global_model.stage=2 to the node's command, and start their nodes again"
            )
        if self._has_global_weights:
            raise ConfigError(
                f"codistiller.{method} needs the site's own weights: call it outside of `with codistiller.global_weights()`"
            )
        if method == "step" and self._cross_site is not None:
            self._cross_site.note_update(self.num_steps + 1)

    @property
    def sums(self) -> Sums:
        """The non-blocking interface to secure aggregation: `sums.add` starts a sum, and `sums.wait` returns it. See
        `sum`."""
        from p2pcodistill.federated.sums.summing import Sums  # late: most scripts never sum

        if self._sums is None:
            stop_vote = self._stop_vote if self.is_connected else None
            self._sums = Sums(self._sum_setup, self._ranks, stop_vote, self._sleep)
        return self._sums

    def sum(self, name: str, tensor: Tensor, *, num_rows: float | None = None, **options: Any) -> Tensor:
        """Sum a tensor across all members by secure aggregation: each site's tensor is masked before it is sent.

        Call it on every rank of every member. It blocks until the total is known.

        Args:
            name: Identifies the sum. All members must use the same name, shape and dtype. Repeated calls with one
                name are matched in order.
            tensor: This site's addend. Only rank 0's value is used.
            num_rows: The number of examples that `tensor` was computed from, which is checked against
                `sums.min_rows`. The default is the `weight` passed to `join`.
            options: Further keyword arguments of `sums.add`, whose result also lists the members in the total.

        Returns:
            The total as float64, float32 or int64, bit-identical at all sites. Without a node, the total is
            `tensor`.

        Raises:
            ConfigError: The configuration has no table `[sums]`, the values are out of range or differ from those of
                the same call before a restart, or too few members are allowed to contribute.
            SystemExit: The node was stopped during the call.

        Examples:
            ```python
            all_counts = codistiller.sum("class counts", class_counts, num_rows=len(dataset))
            ```
        """
        # Updates that a crash has lost do not come out the same again, and all members have gone on with the first total.
        options.setdefault("may_differ", 0 < self._resumed_step < self.num_steps)
        total = self.sums.wait(self.sums.add(name, tensor, num_rows=num_rows, **options))
        if not total.members:
            raise ConfigError(
                f"too few members may add to the sum {name!r}: those with [privacy], with fewer rows than sums.min_rows, or "
                "with a sums.min_members that is not reached add nothing. Change that, and see `p2pcodistill continue`"
            )
        return total.tensor

    def _extra_entries(self) -> dict[str, Any]:
        counts = {} if self._sums is None else self._sums.state_dict()
        return {"masked_sums": counts, "start_checksums": self.kept.changes.start}

    def _load_extra_entries(self, state: Mapping[str, Any]) -> None:
        if counts := state.get("masked_sums"):
            self.sums.load_state_dict(counts)
        self._resumed_step = self.num_steps
        self.kept.changes.start = state.get("start_checksums") or self.kept.changes.start


def idle_codistiller() -> Codistiller:
    """One that adds nothing to a loss, and corrects no logits. Users' pickles name this function."""
    return Codistiller(nn.Identity(), CodistillationConfig(), exchange=None, teachers=[])
