"""The site's progress follows a trainer whose length changes."""

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments

from p2pcodistill.transformers import codistil


class Hungry(torch.nn.Linear):
    def forward(self, rows, labels=None):
        if len(rows) > 2:
            raise torch.OutOfMemoryError("CUDA out of memory.")
        logits = super().forward(rows)
        return {"loss": torch.nn.functional.cross_entropy(logits, labels), "logits": logits}


def test_progress_goes_by_the_batch_size_that_the_trainer_has_found(tmp_path):
    seen = {}

    class Watch(TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            seen[state.global_step] = trainer.codistiller.progress

    quiet = {"use_cpu": True, "save_strategy": "no", "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments(
        str(tmp_path), per_device_train_batch_size=4, auto_find_batch_size=True, num_train_epochs=1, **quiet
    )
    data = [{"rows": row, "labels": row.argmax()} for row in torch.eye(8)]
    trainer = Trainer(Hungry(8, 8), arguments, train_dataset=data, callbacks=[Watch()])
    codistil(trainer)
    trainer.train()
    assert [*seen.values()] == [0, 0.25, 0.5, 0.75]
