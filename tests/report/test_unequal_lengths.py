"""Sites and seeds of unequal length: final figures are those of the final models, and curves go by progress."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pytest

from p2pcodistill.core.telemetry.event import Event
from p2pcodistill.core.telemetry.node_events import TrafficMeasured
from p2pcodistill.core.telemetry.records import to_record
from p2pcodistill.core.telemetry.training_events import Evaluated, TrainingEnded, TrainingStarted
from p2pcodistill.own_model.events import ProgressTested
from p2pcodistill.report.arms import ArmResult, with_like_losses
from p2pcodistill.report.history import SiteHistory
from p2pcodistill.report.html.learning_curves import learning_curves
from p2pcodistill.report.reaching import mean_curve
from p2pcodistill.report.summary import summarise
from p2pcodistill.simulation.report.arm_figures import arm_figures
from p2pcodistill.simulation.report.comparison import compare
from p2pcodistill.simulation.report.comparison_figures import curve_numbers, loss_curves


def history(events: Iterable[tuple[float, Event]]) -> SiteHistory:
    return SiteHistory.of(to_record(event, time_unix_s=time_s) for time_s, event in events)


def site(epoch_steps: int, *losses: float, num_epochs: int | None = None) -> SiteHistory:
    """Evaluates after each epoch, and takes a second for a step. Its accuracy is a tenth of its loss."""
    num_steps = epoch_steps * (num_epochs or len(losses))
    events: list[Event] = [TrainingStarted(0, num_steps, 1000, 1, "cpu", "float32")]
    events += [
        Evaluated(epoch * epoch_steps, loss, 0.0, {"accuracy": loss / 10})
        for epoch, loss in enumerate(losses, 1)
    ]
    events += [] if num_epochs else [TrainingEnded(num_steps, True, 0.0, num_steps)]
    return history((getattr(event, "step", 0), event) for event in events)


def test_the_arm_whose_models_end_better_is_ranked_first() -> None:
    # The only step at which both sites evaluate is 6, where the lone ones are ahead.
    alone = ArmResult(
        "alone", "alone", 0, {"a": site(2, 4.0, 3.0, 2.0, 2.0), "b": site(6, 4.0, 4.0, 4.0, 4.0)}
    )
    ring = ArmResult(
        "ring", "codistilled", 0, {"a": site(2, 5.0, 4.0, 3.0, 1.0), "b": site(6, 5.0, 4.0, 3.0, 2.0)}
    )
    lone, together = compare(arm_figures([alone, ring], {}), baseline="alone").rows
    assert lone.final_loss and together.final_loss and together.difference and together.score
    assert (lone.final_loss.mean, together.final_loss.mean, together.difference.mean) == (3.0, 1.5, -1.5)
    assert (together.score.mean, together.num_steps, together.seconds) == (pytest.approx(0.15), 16, 24)
    assert summarise("lab", [alone, ring], 24)["steps_to_baseline_loss_ratio"] == pytest.approx(1.0)


def test_a_mean_is_interpolated_and_is_of_all_sites_from_its_first_point() -> None:
    curve = mean_curve([site(5, 0.4, 0.3, 0.2, 0.1), site(30, 4.0, 2.0)], is_joint=True)
    assert [point.step for point in curve] == [20, 30, 40]
    assert [point.loss for point in curve] == pytest.approx([2.15, 1.6, 1.05])
    assert [point.metrics["accuracy"] for point in curve] == pytest.approx([0.215, 0.16, 0.105])


def test_a_stretch_in_which_a_site_was_not_evaluated_does_not_look_measured() -> None:
    often, rarely = (site(1, *map(float, range(8, 0, -1))) for _ in range(2))
    del rarely.evaluations[2:6]
    arms = arm_figures([ArmResult("ring", "codistilled", 0, {"a": often, "b": rarely})], {})
    assert curve_numbers(arms, "steps")["follows_gap"] == [False] * 2 + [True] * 5 + [False]
    figure = loss_curves(arms, "steps", loss_unit="nats")
    assert figure is not None
    strong = [[*np.asarray(line.get_xdata())] for line in figure.axes[0].lines if line.get_alpha() is None]
    assert [steps for steps in strong if len(steps) > 1] == [[1, 2], [7, 8]]


def test_a_run_that_goes_on_is_shown_as_far_as_its_slowest_site_has_come() -> None:
    curve = mean_curve([site(5, 4.0, 3.0, 2.0, 1.0), site(30, 6.0, 5.0, num_epochs=4)])
    assert [point.loss for point in curve] == [5.0, 4.0]


def test_seeds_that_stop_at_different_steps_end_with_their_final_losses() -> None:
    arms = [
        ArmResult("alone", "alone", seed, {"a": of})
        for seed, of in enumerate([site(10, 4.0, 3.0), site(10, 4.0, 3.0, 2.0, 1.0)])
    ]
    of_arms = loss_curves(arm_figures(arms, {}), "steps", loss_unit="nats")
    assert of_arms is not None
    assert [text.get_text() for text in of_arms.axes[0].texts] == ["alone  2.000"]
    of_sites = learning_curves(arms, summarise("lab", arms, 40))
    assert "a, alone  2.000 at step 30" in [text.get_text() for text in of_sites.axes[0].texts]


@pytest.mark.parametrize("num_sites", [2, 22])
def test_the_picture_of_sites_shows_where_the_short_ones_end(num_sites: int) -> None:
    sites = {str(n): site(101, 2.0, 1.0) if n % 2 else site(7, 9.0, 8.0) for n in range(num_sites)}
    arms = [ArmResult("alone", "alone", 0, sites)]
    labels = " | ".join(
        text.get_text() for text in learning_curves(arms, summarise("lab", arms, 202)).axes[0].texts
    )
    assert ("0, alone  8.000" if num_sites == 2 else "mean of 22 sites  4.500") in labels
    assert "at best 4.500" in labels


def test_bytes_that_a_node_counts_after_the_last_evaluation_are_not_lost() -> None:
    events = [
        (0.0, TrainingStarted(0, 20, 1000, 1, "cpu", "float32")),
        (0.5, TrafficMeasured(200, 0, {}, {})),
        (1.0, Evaluated(10, 3.0, 0.0)),
        (2.0, Evaluated(20, 2.0, 0.0)),
        (4.0, TrafficMeasured(800, 0, {}, {})),
    ]
    assert [point.num_bytes for point in mean_curve([history(events)])] == [500, 800]


def test_a_loss_of_validate_is_not_ranked_against_one_that_the_script_logs() -> None:
    def arm(name: str, last: Evaluated) -> ArmResult:
        return ArmResult(
            name, name, 0, {"a": history([(0.0, last), (1.0, TrainingEnded(10, True, 0.0, 1.0))])}
        )

    alone = arm("alone", Evaluated(10, 0.1, 0.0, validate_loss=3.0))
    averaged = arm("codistilled", Evaluated(10, 2.0, 0.0, is_logged=False, validate_loss=2.0))
    taught = arm("codistilled", Evaluated(10, 0.05, 0.0, validate_loss=2.0))
    for together, losses in ((averaged, [3.0, 2.0]), (taught, [0.1, 0.05])):
        assert [of.sites["a"].final_val_loss for of in with_like_losses([alone, together])] == losses


def test_bytes_between_two_counts_of_the_node_go_by_the_steps() -> None:
    events: list[Event] = [TrainingStarted(0, 40, 1000, 1, "cpu", "float32"), TrafficMeasured(100, 0, {}, {})]
    events += [Evaluated(step, 1.0, 0.0, {}) for step in (10, 20, 30, 40)]
    events += [TrafficMeasured(900, 0, {}, {}), TrainingEnded(40, True, 0.0, 40)]
    curve = mean_curve([history(enumerate(events))], is_joint=True)
    assert [point.num_bytes for point in curve] == [300, 500, 700, 900]


def test_the_bytes_of_a_test_curve_go_by_its_own_steps() -> None:
    events: list[Event] = [TrainingStarted(0, 40, 1000, 1, "cpu", "float32"), TrafficMeasured(100, 0, {}, {})]
    events += [Evaluated(10, 1.0, 0.0), *(ProgressTested(step, {"f1": 0.5}) for step in (10, 20))]
    tested = history(enumerate([*events, TrafficMeasured(900, 0, {}, {})])).of_metric("f1", is_test=True)
    assert [point.num_bytes for point in mean_curve([tested])] == [500, 900]
