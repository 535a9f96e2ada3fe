"""What the reference loop does with its final model: it names members that harm it, and saves it."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import nn

from p2pcodistill.assembly.config import GroupSpec
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.runfolder import GLOBAL_MODEL_FILE, PREDICTIONS_FILE
from p2pcodistill.federated.global_model.description import describe_global_model, describe_summed_model
from p2pcodistill.federated.global_model.events import GlobalModelFinished, GlobalModelJoined
from p2pcodistill.federated.global_model.guards import harm
from p2pcodistill.federated.sums.events import RowsLacking
from p2pcodistill.federated.sums.head import Head
from p2pcodistill.metrics.scores import FEW_ROWS
from p2pcodistill.training.trainer.home.own_loop import keep_logit_shift
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.model_file import folder_of, save_model, save_predictions

if TYPE_CHECKING:
    from p2pcodistill.training.trainer.exact.summing import Summed


class Ending:
    """Only the rank that `is_rank_zero` evaluates and writes."""

    def __init__(self, learner: Learner, codistiller: Codistiller, *, is_rank_zero: bool) -> None:
        self._learner, self._codistiller, self._is_rank_zero = learner, codistiller, is_rank_zero
        self._path = learner.spec.model_path
        self._has_draft = False  # a final mean, or the head from sums, may follow the model of the last step

    def measure_held_out_loss(self) -> float:
        """The loss by which means of weights are tried, and members are named as harmful."""
        learner, codistiller = self._learner, self._codistiller
        if not self._is_rank_zero:
            return 0.0
        if codistiller.has_global_model and (learner.offers.num_held_out or FEW_ROWS) < FEW_ROWS:
            return math.nan  # no member is named as harmful from a handful of rows
        # Otherwise, every member with other labels would seem to do harm.
        shift_K, counts = codistiller.logit_shift, learner.offers.class_counts
        if shift_K is None and codistiller.has_global_model and counts and not all(counts):
            shift_K = harm.without_absent_classes(counts)
        with learner.bias.shifted(shift_K):
            return learner.evaluate(learner.model).loss

    def save_results(self, model: nn.Module, *, has_steps: bool = True) -> None:
        """Write the final `model` and its predictions; of a global model, also its description. Unless it `has_steps`, the
        members' contributions are not in the model, which is their head from sums."""
        if not self._is_rank_zero:
            return
        learner, finished = self._learner, self._codistiller.global_model
        self._has_draft = save_model(
            model, self._path, learner.offers.save_folder, replaces_draft=self._has_draft
        )
        save_predictions(learner.predict(model), self._path.with_name(PREDICTIONS_FILE))
        if finished is not None:
            keep_logit_shift(learner.spec, finished.digest, self._codistiller.logit_shift)
            describe_global_model(folder_of(self._path), finished, has_steps=has_steps)
            if (
                self._path.is_file() and folder_of(self._path) != self._path.parent
            ):  # the model is saved as both
                describe_global_model(self._path.parent, finished, has_steps=has_steps)

    def save_head(self, model: nn.Module, head: Head) -> None:
        """Write the `model` of a run without steps; of a global model, also who stands behind its `head`."""
        spec, report = self._learner.spec, self._codistiller.report
        lacking = {
            name: why for name in sorted({*head.present, *head.absent}) if (why := head.why_lacking(name))
        }
        finished = finished_by_sums(spec, head, 0, head.digest, lacking)
        self.save_results(model)
        if self._is_rank_zero and spec.global_model is not None:
            describe_summed_model(folder_of(self._path), finished, head.num_rows)
            others = sorted({*head.present, *head.absent} - {spec.site})
            report(GlobalModelJoined(others, self._learner.offers.num_examples or 0.0, False))
            retired = [name for name in spec.former.retired if name not in head.members]
            if lacking or retired:
                report(RowsLacking(lacking, retired))
            report(replace(finished, has_unseen_data=head.has_changed))


def finished_by_sums(
    spec: GroupSpec, result: Head | Summed[Any], step: int, digest: str, left_out: dict[str, str]
) -> GlobalModelFinished:
    """The end of a global model that is the `result` of sums alone. It has no weights, since masks hide them.

    Call it before the model is saved: the lineage is read from the last one.
    """
    former, stage = spec.former, spec.global_model.stage if spec.global_model else 1
    gone = dict.fromkeys(former.retired, "it has retired") | dict.fromkeys(
        (*former.revoked, *former.withdrawals), "it is revoked"
    )
    try:
        last = json.loads((folder_of(spec.model_path) / GLOBAL_MODEL_FILE).read_bytes())
        earlier = [each for each in (*last.get("lineage", ()), last) if each["stage"] < stage]
        lineage = {str(each["stage"]): str(each["digest"]) for each in earlier}
    except FileNotFoundError, ValueError, LookupError, TypeError, AttributeError:
        lineage = {}
    return GlobalModelFinished(
        step,
        digest,
        steps=dict.fromkeys(result.members, step),
        weights={},
        unfinished=[],
        left_out={name: why for name, why in (gone | left_out).items() if name not in result.members},
        refused={},
        confirmed=[name for name in result.members if name in result.present and name != spec.site],
        differing=[],
        lacks_majority=len(result.present) <= len(result.absent),
        stage=stage,
        lineage=lineage,
        without=sorted({*former.withdrawals}),
        retired=[name for name in former.retired if name in result.members],
    )
