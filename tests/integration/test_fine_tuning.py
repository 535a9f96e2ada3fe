"""Two real nodes fine-tune a pretrained model without a script: adapters alone travel, and are averaged."""

import tomllib

from safetensors.torch import load_file

NUM_STEPS = 30
TASK = {
    "name": "text-classification",
    "pretrained": "google/bert_uncased_L-2_H-128_A-2",
    "classes": ["north", "south"],
    "max_tokens": 8,
}


async def test_adapters_travel_alone_and_both_sites_end_with_a_model(sites, monkeypatch):
    monkeypatch.setenv("STEP_PAUSE_S", "0.2")  # or training might end before the first checkpoint is there
    made = sites.make("berlin", "tokyo")
    for number, site in enumerate(made):
        table = sites.folder / f"{site.name}.csv"
        rows = (
            f"{row} of {number}: {('snow', 'sand')[row % 2]},{TASK['classes'][row % 2]}\n"
            for row in range(200)
        )
        table.write_text("".join(("text,label\n", *rows)))
        training = {"num_steps": NUM_STEPS, "warmup_steps": 0, "evaluation_interval_steps": NUM_STEPS}
        config = tomllib.loads(site.file.read_text()) | {
            "task": TASK | {"data": [str(table)]},
            "training": training,
        }
        site.write(config | {"codistillation": {"exchange_interval_steps": 3}})
    await sites.start_together(*made)
    for site in made:
        assert await site.wait() == 0, site.log()
        adapters = load_file(site.run_folder / "model" / "adapter_model.safetensors")
        num_fp16_bytes = 2 * sum(tensor.numel() for tensor in adapters.values())
        assert 0.5 * num_fp16_bytes < site.all("frame-published")[0]["num_bytes"] <= 1.1 * num_fp16_bytes
        assert [record["teachers"] for record in site.all("final-mean-tried")] == [
            [other.name] for other in made if other is not site
        ]
    assert any(site.all("weights-averaged") for site in made)
