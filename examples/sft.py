"""Fine-tuning a small language model on docstrings with TRL's `SFTTrainer` and an adapter. Only the adapter is sent.

    python examples/sft.py        trains alone
    python examples/sft.py 1      with the texts of the other site

Start a node with `--script examples/sft.py -- 1`.
"""

import os
import sys
from pathlib import Path

import docstrings
from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import p2pcodistill.transformers

folder = Path(os.environ.get("P2PCODISTILL_RUN_FOLDER", "runs/alone"), "sft")
texts = docstrings.read(site=int(sys.argv[1]) if len(sys.argv) > 1 else 0)

trainer = SFTTrainer(
    "EleutherAI/pythia-14m",
    SFTConfig(
        str(folder),
        max_steps=300,
        per_device_train_batch_size=4,
        max_length=64,
        learning_rate=1e-3,
        logging_steps=20,
        save_steps=100,
        bf16=False,
        seed=0,  # all sites begin with the same adapter
    ),
    train_dataset=Dataset.from_dict({"text": [text for index, (text, _) in enumerate(texts) if index % 10]}),
    eval_dataset=Dataset.from_dict({"text": [text for text, _ in texts[::10]]}),
    peft_config=LoraConfig(r=8, target_modules=["query_key_value"]),
)
p2pcodistill.transformers.codistil(trainer)  # the one line
trainer.train()
trainer.save_model(str(folder / "adapter"))
