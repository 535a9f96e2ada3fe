"""The losses of sentence-transformers hold the wrapper of DDP, and its evaluators keep records of their own."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import transformers
from helpers.ranks import fork_ranks, run_ranks

from p2pcodistill.assembly.joining import make_codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.simulation.board import MemoryBoard
from p2pcodistill.transformers import trainer as integration

PAIRS = {"anchor": [*map(str, range(16))], "positive": [*map(str, range(16, 32))]}


def save_base(folder: Path) -> None:
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *map(str, range(32))]
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    transformers.BertModel(transformers.BertConfig(vocab_size=len(words), **sizes)).save_pretrained(folder)
    transformers.BertTokenizer(vocab={word: at for at, word in enumerate(words)}).save_pretrained(folder)


def train(folder: Path, board: MemoryBoard, name: str, other: str, loss: Any) -> tuple[Any, list[Any]]:
    events: list[Any] = []
    config = CodistillationConfig(
        exchange_interval_steps=2, averaging_share="auto", final_average_wait_s=1e-6
    )
    exchange = board.exchange(name, [other], on_event=events.append)
    exchange.inbox()  # a board only hands out what this rank has seen in its inbox
    integration.join = lambda model, **options: make_codistiller(
        model, config, exchange=exchange, teachers=[{other: 1.0}], **options
    )
    model, pairs = (
        library.SentenceTransformer(str(folder / "base"), device="cpu"),
        datasets.Dataset.from_dict(PAIRS),
    )
    args = library.SentenceTransformerTrainingArguments(
        str(folder / name / loss.__name__),
        max_steps=8,
        learning_rate=0.01,
        use_cpu=True,
        report_to=[],
        eval_strategy="steps",
        eval_steps=8,
    )
    evaluator = evaluation.TranslationEvaluator(*PAIRS.values())
    trainer = library.SentenceTransformerTrainer(model, args, pairs, pairs, loss(model), evaluator)
    integration.codistil(trainer, test=lambda net: (evaluation.TranslationEvaluator(["1"], ["2"])(net), 1))
    trainer.train()
    return trainer, events


def rank_main(rank: int, folder: Path) -> None:
    """Two of the three processes are one site, and the third is a single rank, as a node launches it."""
    num_ranks, rank = (2, rank) if rank < 2 else (1, 0)
    folder /= f"of-{num_ranks}"
    boards = {
        losses.MultipleNegativesRankingLoss: MemoryBoard(),
        losses.CachedMultipleNegativesRankingLoss: MemoryBoard(),
    }
    save_base((own := folder / str(rank)) / "base")
    for loss, board in boards.items():
        train(own, board, "tokyo", "berlin", loss)
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1", OMP_NUM_THREADS="1")
    os.environ.update(WORLD_SIZE=str(num_ranks), LOCAL_WORLD_SIZE=str(num_ranks))
    dist.init_process_group(
        "gloo", store=dist.FileStore(str(folder / "ranks")), rank=rank, world_size=num_ranks
    )
    for loss, board in boards.items():
        trainer, events = train(folder / "0", board, "berlin", "tokyo", loss)
        assert isinstance(trainer.loss.model, torch.nn.parallel.DistributedDataParallel)
        weights = torch.nn.utils.parameters_to_vector(trainer.model.parameters()).detach()
        dist.broadcast(of_first := weights.clone(), 0)
        assert weights.equal(of_first) and not trainer._comparison.is_idle
        if rank == 0:
            assert {"final-mean-tried", "model-tested"} <= {event.name for event in events}
            assert [*trainer.model.model_card_data.eval_results_dict] == [trainer.evaluator]
            (table,) = Path(trainer.args.output_dir).glob("eval/*.csv")
            assert len(table.read_text().splitlines()) == 2 + trainer.codistiller.ending.has_changed
    dist.destroy_process_group()


@pytest.mark.soak
def test_the_trainer_averages_under_ddp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # a model's card looks for its base
    run_ranks(__file__, tmp_path)


if __name__ == "__main__":
    import datasets
    import sentence_transformers as library
    from sentence_transformers.sentence_transformer import evaluation, losses

    fork_ranks(rank_main, 3)
