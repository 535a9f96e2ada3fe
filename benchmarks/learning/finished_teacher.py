"""`finished_teacher`: what a small student gains from a larger, pretrained model that only teaches, at real nodes.

    python -m benchmarks finished_teacher TEXTS

TEXTS is a folder of .txt or .txt.xz files. One node serves DistilGPT2 with examples/finished_teacher.py. At the other, a
`Trainer` pre-trains a GPT-2 of width 64 on a few thousand tokens. The same script then trains `alone`, and `longer`: for
as many steps as take the processor time of the taught run. Each run keeps the weights that validate best.

The figure is the loss on test rows, and `time` the processor time of `trainer.train()` against that alone.
"""

from __future__ import annotations

import functools
import json
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w
import torch
import transformers

import p2pcodistill.transformers
from benchmarks.figure import print_figure
from benchmarks.kept_runs import KeptRuns
from benchmarks.learning.pretraining_job import write_pieces
from benchmarks.origin import ROOT
from benchmarks.sites.site_pair import SITES, run_nodes, write_node_files

TEACHER = "distilbert/distilgpt2"
STUDENT_SITE, TEACHER_SITE = SITES
NUM_ROWS = {"train": 125, "validation": 24, "test": 120}
ROW_TOKENS, BATCH_ROWS, NUM_STEPS = 32, 4, 120
_ROWS_FILE = "rows.json"


def write_rows(texts: Path, folder: Path) -> None:
    """Each row begins another piece of the text."""
    write_pieces(texts, folder / "pieces.npy")
    tokenizer = transformers.AutoTokenizer.from_pretrained(TEACHER)
    words = (bytes(piece).decode(errors="ignore").split()[1:] for piece in np.load(folder / "pieces.npy"))
    rows = (tokenizer(" ".join(each[:ROW_TOKENS])).input_ids[:ROW_TOKENS] for each in words)
    parts = {part: [next(rows) for _ in range(count)] for part, count in NUM_ROWS.items()}
    (folder / _ROWS_FILE).write_text(json.dumps(parts))


def train(folder: Path, num_steps: int, *, is_taught: bool) -> dict[str, float]:
    """The test loss and the processor time of the student, whose rows are in `folder`."""
    torch.set_num_threads(1)
    parts = {
        part: [{"input_ids": row, "labels": row} for row in rows]
        for part, rows in json.loads((folder / _ROWS_FILE).read_text()).items()
    }
    transformers.set_seed(0)
    config = transformers.GPT2Config(n_embd=64, n_layer=2, n_head=2, n_positions=ROW_TOKENS)
    arguments = transformers.TrainingArguments(
        tempfile.mkdtemp(dir=folder),
        max_steps=num_steps,
        learning_rate=5e-3,
        per_device_train_batch_size=BATCH_ROWS,
        eval_strategy="steps",
        eval_steps=NUM_STEPS // 4,
        save_steps=NUM_STEPS // 4,
        save_total_limit=1,
        load_best_model_at_end=True,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        transformers.GPT2LMHeadModel(config),
        arguments,
        train_dataset=parts["train"],
        eval_dataset=parts["validation"],
        processing_class=transformers.AutoTokenizer.from_pretrained(TEACHER),
        data_collator=transformers.default_data_collator,
    )
    if is_taught:
        theirs = transformers.AutoModelForCausalLM.from_config(
            transformers.AutoConfig.from_pretrained(TEACHER)
        )
        p2pcodistill.transformers.codistil(trainer, teacher_models={TEACHER_SITE: theirs})
    began_s = time.process_time()
    trainer.train()
    time_s = time.process_time() - began_s
    with torch.no_grad():
        batches = torch.tensor([row["labels"] for row in parts["test"]]).split(BATCH_ROWS)
        losses = [float(trainer.model.eval()(batch, labels=batch).loss) for batch in batches]
    return {"loss": float(np.mean(losses)), "time_s": time_s, "steps": num_steps}


def worker() -> None:
    """The student's script. Its argument is the file for its result."""
    result = Path(sys.argv[1])
    result.write_text(json.dumps(train(result.parent, NUM_STEPS, is_taught=True)))


def _train_at_nodes(folder: Path) -> Any:
    write_node_files(folder, "benchmarks.learning.finished_teacher", {"codistillation": {"wait_s": 600}})
    table = tomllib.loads((file := folder / f"{TEACHER_SITE}.toml").read_text())
    table["group"] |= {"script": str(ROOT / "examples/finished_teacher.py"), "script_arguments": [TEACHER]}
    file.write_text(tomli_w.dumps(table))
    run_nodes(folder, timeout_s=3600)
    return json.loads((folder / f"{STUDENT_SITE}.json").read_text())


def main(arguments: list[str]) -> None:
    """Print a figure for each of the three runs."""
    if len(arguments) != 1:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as name:
        write_rows(Path(arguments[0]), folder := Path(name))
        kept, alone = KeptRuns("finished_teacher", arguments[0]), functools.partial(train, is_taught=False)
        runs = {"taught": kept.result("taught", _train_at_nodes, folder)}
        runs["alone"] = kept.result("alone", alone, folder, NUM_STEPS)
        num_steps = round(NUM_STEPS * runs["taught"]["time_s"] / runs["alone"]["time_s"])
        runs["longer"] = kept.result("longer", alone, folder, num_steps)
    for case, run in runs.items():
        print_figure(
            "finished_teacher",
            round(run["loss"], 4),
            "test loss",
            on=f"{NUM_ROWS['train']} rows of {ROW_TOKENS} tokens",
            case=case,
            time=round(run["time_s"] / runs["alone"]["time_s"], 2),
            steps=run["steps"],
        )


if __name__ == "__main__":
    main(sys.argv[1:])
