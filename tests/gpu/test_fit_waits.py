"""How often a fit of the distillation weights waits for the pretended GPU."""

import pytest
import torch
from core.validation.test_fit import Site, model
from gpu.hardware import Machine
from torch import Tensor, nn
from torch.nn import functional


@pytest.mark.each_value_once
@pytest.mark.parametrize("skill", [1, 3, 40])
@pytest.mark.parametrize(("way", "max_waits"), [("function", 30), ("batches", 26), ("criterion", 84)])
def test_the_search_for_a_temperature_adds_no_wait(
    gpu: Machine, way: str, max_waits: int, skill: float
) -> None:
    inputs = torch.randn(4, 64, 4, generator=torch.Generator().manual_seed(0))
    labels = (3 * inputs).softmax(2).flatten(0, 1).multinomial(1, generator=torch.Generator().manual_seed(0))
    batches = [*zip(inputs.cuda(), labels.view(4, 64).cuda(), strict=True)]

    def validate(net: nn.Module) -> Tensor:
        return sum(functional.cross_entropy(net(rows), targets) for rows, targets in batches)

    options = {
        "function": {"validate": validate},
        "criterion": {"criterion": nn.CrossEntropyLoss(label_smoothing=0.1)},
    }
    site = Site(model(skill).cuda(), {"a": model(3)}, **options.get(way, {}))
    with torch.no_grad():
        for batch in batches * (way != "function"):
            site.loss(*batch)
    site.train(12, validates=False, batch=batches[0])
    gpu.waits.clear()
    site.codistiller._teaching.fit._fit_on_validation(12, {"a": 1000})
    assert 0 < len(gpu.waits) <= max_waits
