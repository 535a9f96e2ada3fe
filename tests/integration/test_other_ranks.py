"""A site with a built-in task is stopped, and goes on with another number of ranks."""

import signal

import pytest
from integration.conftest import ENDLESS


async def stop(site):
    site.kill(signal.SIGTERM)
    assert await site.wait() == 128 + signal.SIGTERM, site.log()


async def test_a_student_of_two_ranks_goes_on_with_one(sites):
    berlin, tokyo = sites.make("berlin", "tokyo", training={"num_steps": ENDLESS})
    berlin.set(group={"num_ranks": 2})
    for site in (berlin, tokyo):
        await site.start()
    await berlin.until("step-measured", lambda record: record["distillation_loss"] is not None)
    await stop(berlin)
    saved_step = berlin.all("training-checkpointed")[-1]["step"]

    berlin.set(group={"num_ranks": 1})
    await berlin.start()
    started = await berlin.until("training-started", count=2)
    assert (started["start_step"], started["num_ranks"]) == (saved_step, 1)
    await berlin.until(
        "step-measured", lambda r: r["step"] > saved_step and r["distillation_loss"] is not None
    )
    assert sum("batch" in record["why"] for record in berlin.all("worker-warned")) == 1
    for site in (berlin, tokyo):
        await stop(site)


@pytest.mark.soak
async def test_a_member_of_one_rank_spends_the_rest_of_a_budget_with_two(sites):
    budget = {"outer_optimizer": "nesterov", "num_tokens": 100_000, "own_model_share": 0}
    berlin, tokyo = sites.make("berlin", "tokyo", global_model=budget)
    for site in (berlin, tokyo):
        await site.start()
    await berlin.until("training-checkpointed")
    for site in (berlin, tokyo):
        await stop(site)

    berlin.set(group={"num_ranks": 2})
    await berlin.start()
    started = await berlin.until("training-started", count=2)
    await tokyo.start()
    for site in (berlin, tokyo):
        assert await site.wait() == 0, site.log()
    assert started["num_ranks"] == 2 and 0 < started["start_step"] < berlin.all("training-ended")[-1]["step"]
    assert berlin.model_bytes() == tokyo.model_bytes()
