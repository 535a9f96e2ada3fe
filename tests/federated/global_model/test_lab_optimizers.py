"""Optimizers as labs bring them: loaded from an earlier run, or with weights of their own to save."""

import pytest
import schedulefree
import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict

import p2pcodistill
from tests.federated.global_model.language_sites import Script, trained_together


def two_groups(model, first, second):
    return torch.optim.AdamW(
        [{"params": [model.weight], "lr": first}, {"params": [model.bias], "lr": second}]
    )


def peaks_of(codistiller, optimizer):
    next(codistiller.updates(lambda _progress: 1.0))
    return [group["lr"] for group in optimizer.param_groups]


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.SGD])
def test_a_rate_from_before_join_is_kept_because_the_script_may_have_chosen_it(kind, caplog):
    model = nn.Linear(2, 2)
    optimizer = kind(model.parameters(), lr=0.3)
    optimizer.load_state_dict(kind(model.parameters(), lr=0.03).state_dict())
    assert peaks_of(p2pcodistill.join(model, optimizer, num_steps=9), optimizer) == [0.03]
    assert "0.03, which may have decayed" in caplog.text


def test_groups_keep_their_peaks_through_a_distributed_checkpoint_after_join(caplog):
    model = nn.Linear(2, 2)
    optimizer = two_groups(model, 0.3, 0.1)
    codistiller = p2pcodistill.join(model, optimizer, num_steps=9)
    set_optimizer_state_dict(model, optimizer, get_optimizer_state_dict(model, two_groups(model, 0.03, 0.01)))
    assert peaks_of(codistiller, optimizer) == [0.3, 0.1]
    assert "had before" in caplog.text


def test_a_rate_that_the_script_sets_after_loading_is_the_peak():
    model = nn.Linear(2, 2)
    optimizer = two_groups(model, 0.3, 0.1)
    codistiller = p2pcodistill.join(model, optimizer, num_steps=9)
    optimizer.load_state_dict(two_groups(model, 0.03, float("0.01")).state_dict())
    for group in optimizer.param_groups:
        group["lr"] = 0.01
    assert peaks_of(codistiller, optimizer) == [0.01, 0.01]


def test_a_rate_that_the_script_sets_in_a_new_optimizer_is_the_peak():
    model = nn.Linear(2, 2)
    optimizer = two_groups(model, 0.3, 0.1)
    codistiller = p2pcodistill.join(model, optimizer, num_steps=9)
    optimizer.param_groups[0]["lr"] = 0.2
    assert peaks_of(codistiller, optimizer) == [0.2, 0.1]


def finished(**script):
    sites = trained_together(
        Script(1, **script), Script(2, **script), num_steps=20, outer_optimizer="orthogonal"
    )
    for site in sites:
        site.codistiller.publish()
    for site in sites:
        site.codistiller.finish()
    return sites


@pytest.mark.parametrize("options", [{}, {"optimizer": None}])
def test_sites_with_a_schedule_free_optimizer_save_one_model(options):
    def make_optimizers(model):
        optimizer = schedulefree.AdamWScheduleFree(model.parameters(), lr=0.01)
        optimizer.train()
        return [optimizer]

    sites = finished(make_optimizers=make_optimizers, options=options)
    for site in sites:
        site.optimizers[0].eval()
        site.codistiller.close()
        assert not site.warnings
    torch.testing.assert_close(*(site.model.state_dict() for site in sites), rtol=0, atol=0)


def test_a_script_that_changes_the_final_weights_is_told_and_one_that_casts_them_is_not():
    berlin, tokyo = finished()
    berlin.model.head.weight.data.mul_(0.999)
    tokyo.model.bfloat16()
    for site in (berlin, tokyo, berlin):
        site.codistiller.close()
    (warning,) = berlin.warnings
    assert "'head.weight' after `finish`" in warning and not tokyo.warnings
