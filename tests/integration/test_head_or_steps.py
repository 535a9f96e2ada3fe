"""Real nodes, one of them with two ranks, save the head from sums if their steps do harm, and say so at the end."""

import random
import tomllib

import pandas as pd
from helpers.tiny_models import save_sentence_encoder, write_rows
from safetensors.torch import load_file

import p2pcodistill
from p2pcodistill.federated.sums.events import StepsJudged

LETTERS = {"x": "abc", "y": "def", "z": "ghi"}


def rows_of(name):
    chance = random.Random(name)
    return [{"text": " ".join(chance.choices(LETTERS[label], k=6)), "label": label} for label in "xyz" * 60]


async def test_harmful_steps_are_discarded_at_all_sites_and_the_end_says_so(sites):
    encoder = save_sentence_encoder(sites.folder / "encoder")
    task = {"name": "text-classification", "pretrained": str(encoder), "classes": [*LETTERS]}
    made = sites.make("berlin", "tokyo", sums={}, global_model={"own_model_share": 0.0})
    for site, num_ranks in zip(made, (2, 1), strict=True):
        data = [str(write_rows(sites.folder / f"{site.name}.jsonl", rows_of(site.name)))]
        tables = {
            "task": task | {"data": data},
            "training": {"num_steps": 4, "learning_rate": 3.0, "warmup_steps": 0},
            "codistillation": {"exchange_interval_steps": 2},
            "group": {"num_ranks": num_ranks},
        }
        site.write(tomllib.loads(site.file.read_text()) | tables)
        await site.start()

    verdicts, test = set(), pd.DataFrame(rows_of("test"))
    for site in made:
        assert await site.wait() == 0, site.log()
        (record,) = site.all("steps-judged")
        judged = StepsJudged(*(record[key] for key in ("head_loss", "trained_loss", "num_rows", "num_sites")))
        verdicts.add(judged)
        assert judged.keeps_head and judged.num_sites == 2
        assert judged.in_words[1:] in (sites.folder / f"{site.name}.log").read_text()
        adapters = load_file(site.run_folder / "model" / "adapter_model.safetensors")
        assert not any(tensor.any() for name, tensor in adapters.items() if "lora_B" in name)
        predicted_N = p2pcodistill.load_model(site.run_folder).predict_proba(test[["text"]]).argmax(1)
        assert (predicted_N == test["label"].map("xyz".index)).mean() > 0.9
    assert len(verdicts) == 1
    assert len({(site.run_folder / "model" / "head.safetensors").read_bytes() for site in made}) == 1
