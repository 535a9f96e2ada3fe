"""A site hears of a wrong length once, and that does not hide its slow links."""

from types import SimpleNamespace

from helpers.wording import Naming

from p2pcodistill.core.checks.run_length import RunLengthCheck
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.diagnostics import Warner


def test_a_site_without_a_length_also_hears_of_its_links() -> None:
    told = []
    context = SimpleNamespace(config=CodistillationConfig(averaging_share="auto"), warn=Warner(told.append))
    clock = SimpleNamespace(
        length=lambda step: 1000 + step,
        is_assumed=lambda _: True,
        num_exchanges=1,
        num_put_off=5,
        is_put_off=False,
        is_host_slower=False,
    )
    check = RunLengthCheck(context, clock, has_budget=False)
    for step in (1, 2):
        check.after_update(step)
    check.after_training(2)
    assert [each.why for each in told] == [Naming("num_steps="), Naming("1 exchange", "--wait")]
