"""What validations may cost."""

from p2pcodistill.core.distributed.ranks import Ranks
from p2pcodistill.core.validation.time_budget import TimeBudget


def test_a_validation_before_the_first_update_takes_no_time_from_training() -> None:
    now_s = 0.0
    budget = TimeBudget(lambda: now_s, Ranks())
    with budget.spending("start"):
        now_s += 5.0
    budget.note_update(1)
    now_s += 1.0
    assert budget.next_step(10, "curve", 0.1) <= 10
