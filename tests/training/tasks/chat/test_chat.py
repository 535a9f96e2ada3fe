"""Fine-tuning on chats: tables in the usual forms, which tokens are learnt, and the folder that it leaves."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.tiny_models import (
    CPU,
    TEMPLATE,
    columns_of,
    run_card,
    save_causal_model,
    spec_of,
    train_and_load,
    write_rows,
)
from helpers.wording import Naming

from p2pcodistill.errors import ConfigError, DataError
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.chat.chats import Chat, ChatMessage, read_chats
from p2pcodistill.training.tasks.chat.template import ChatTemplate, TokenizedChats

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
KEYS = {"name": "chat", "pretrained": "unused"}
ASKED, ANSWERED = {"role": "user", "content": "Why?\n\nA note"}, {"role": "assistant", "content": "So."}
TURNS = [
    ChatMessage("system", "Be kind"),
    ChatMessage("user", "Yes?"),
    ChatMessage("assistant", "Yes é", True),
]
TURNS += [
    ChatMessage("user", "And?"),
    ChatMessage("assistant", "Wrong"),
    ChatMessage("user", "No?"),
    ChatMessage("assistant", "No", True),
]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(save_causal_model(tmp_path_factory.mktemp("base")))


def read(folder: Path, rows: list[dict[str, Any]], **keys: Any) -> list[Chat]:
    return list(read_chats([write_rows(folder / "a.jsonl", rows)], spec_of(KEYS | keys).task))


@pytest.mark.parametrize(
    ("row", "keys"),
    [
        ({"messages": [ASKED, ANSWERED], "prompt": "Why?"}, {}),
        (
            {
                "Messages": json.dumps(
                    [ASKED, {"role": "Assistant", "content": [{"type": "text", "text": "So."}]}]
                )
            },
            {},
        ),
        (
            {
                "conversations": [
                    {"from": "human", "value": ASKED["content"]},
                    {"from": "gpt", "value": "So."},
                ]
            },
            {},
        ),
        ({"prompt": ASKED["content"], "completion": " So."}, {}),
        ({"prompt": [ASKED], "completion": [ANSWERED]}, {}),
        ({"instruction": "Why?", "input": "A note", "output": "So."}, {}),
        (
            {"q": "Why?", "note": "A note", "a": "So."},
            {"prompt_column": "q", "input_column": "note", "completion_column": "a"},
        ),
    ],
)
def test_all_forms_are_the_same_chat(tmp_path: Path, row: dict[str, Any], keys: dict[str, str]) -> None:
    (chat,) = read(tmp_path, [row], system_prompt="Be kind", **keys)
    assert chat.messages == [
        TURNS[0],
        ChatMessage("user", ASKED["content"]),
        ChatMessage("assistant", "So.", True),
    ]


def test_answers_in_a_prompt_or_without_weight_are_not_learnt(tmp_path: Path) -> None:
    (in_prompt,) = read(tmp_path, [{"prompt": [ASKED, ANSWERED, ASKED], "completion": [ANSWERED]}])
    (weighed,) = read(tmp_path, [{"messages": [ASKED, ANSWERED | {"weight": 0}, ASKED, ANSWERED]}])
    assert [each.is_learnt for each in in_prompt.messages] == [False, False, False, True]
    assert weighed.messages == in_prompt.messages


def test_rows_without_an_answer_are_counted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    rows = [{"prompt": "a", "completion": answer} for answer in ("b", None, "c")]
    assert len(read(tmp_path, rows)) == 2
    assert "1 of 3 rows have no value in 'completion'" in caplog.text


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"question": "a", "answer": "b"}, r"set task\.messages_column, or task\.prompt_column"),
        ({"messages": [ASKED, ANSWERED], "prompt": "a", "completion": "b"}, "chats in several forms"),
        ({"messages": "private"}, "line 1: 'messages' is no list of messages"),
        ({"messages": str([ASKED, ANSWERED])}, "line 1: the messages are not JSON"),
        ({"messages": [ASKED, {"role": "doctor", "content": "x"}]}, 'line 1, message 2 needs a "role"'),
        ({"messages": [ASKED, {"role": "assistant", "tool_calls": [{}]}]}, "message 2 is of a tool"),
    ],
)
def test_what_is_no_chat_is_named(tmp_path: Path, row: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        read(tmp_path, [row])


def template_of(base: str, folder: Path, text: str | None = None, **keys: Any) -> ChatTemplate:
    if text is not None:
        (folder / "chat.jinja").write_text(text)
    return ChatTemplate(base, spec_of(KEYS | keys).task, None if text is None else folder / "chat.jinja")


@pytest.mark.parametrize("kind", ["own", "plain", "thinking"])
def test_only_answers_and_their_ends_are_learnt(base: str, tmp_path: Path, kind: str) -> None:
    # Some templates ask for an answer with text that they leave out of earlier ones.
    thinking = TEMPLATE.replace("assistant\n", "assistant\n<think>") if kind == "thinking" else None
    name = str(save_causal_model(tmp_path, template=None)) if kind == "plain" else base
    template = template_of(name, tmp_path, thinking)
    sequence, is_cut = template.encode(Chat(TURNS, "here"))
    assert template.tokenizer.decode(sequence.labels) == "Yes é<|end|>No<|end|>" and not is_cut
    assert template.render(TURNS, "here").startswith(template.tokenizer.decode(sequence.tokens))
    assert [sequence.tokens[place + 1] for place in sequence.places[:-1]] == sequence.labels[:-1]
    assert (template.digest == template_of(base, tmp_path).digest) == (kind == "own")


def test_further_fields_reach_the_template(
    base: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    text = (
        "{% for each in documents or [] %}{{ each.text }}{% endfor %}{{ mood }}{% for m in messages %}{{ m.role }}:"
        "{{ m.reasoning_content }}{{ m.content }}<|end|>{% endfor %}{% if add_generation_prompt %}assistant:{% endif %}"
    )
    row = {
        "messages": [ASKED, ANSWERED | {"reasoning_content": "Hm. "}],
        "documents": [{"text": "A letter. "}],
    }
    (chat,) = read(tmp_path, [row | {"chat_template_kwargs": '{"mood": "Calm. "}'}])
    template = template_of(base, tmp_path, text)
    sequence, _ = template.encode(chat)
    assert template.tokenizer.decode(sequence.labels) == "Hm. So.<|end|>" and not template.unrendered
    assert template.tokenizer.decode(sequence.tokens).startswith("A letter. Calm. user:")
    assert template.has_controls(*read(tmp_path, [row | {"documents": [{"text": "<|end|>"}]}]))
    with pytest.raises(DataError, match="may not set 'chat_template'"):
        template.encode(*read(tmp_path, [row | {"chat_template_kwargs": {"chat_template": "x"}}]))

    tokenized = TokenizedChats(template_of(base, tmp_path))
    tokenized.encode([chat])
    tokenized.finish(0)
    assert "left out: 'reasoning_content', the first in" in caplog.text and "'documents'" in caplog.text


def test_chats_that_teach_nothing_are_counted(
    base: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def chat(question: str, answer: str = "b") -> Chat:
        return Chat(
            [ChatMessage("user", question), ChatMessage("assistant", answer, True)], f"row {len(question)}"
        )

    tokenized = TokenizedChats(template_of(base, tmp_path, max_tokens=32))
    assert len(tokenized.encode([chat("a"), chat("a", "b" * 40), chat("a" * 40), chat("a<|end|>")])) == 2
    tokenized.finish(0.5)
    assert tokenized.num_cut == 1
    assert caplog.text == Naming("row 40", "no answer", "32 tokens")
    assert caplog.text == Naming("row 8", "special token")
    with pytest.raises(DataError, match=r"raise task\.max_tokens"):
        tokenized.finish(0.4)


def test_templates_that_cannot_teach_are_refused(base: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="would not learn to stop"):
        template_of(base, tmp_path, TEMPLATE.replace("<|end|>", ""))
    strict = (
        "{% if messages[0].role == 'system' %}{{ raise_exception('No system role') }}{% endif %}" + TEMPLATE
    )
    with pytest.raises(DataError, match=r"row 3: .*\(No system role\)"):
        template_of(base, tmp_path, strict).encode(Chat(TURNS, "row 3"))
    numbered = "{{ messages | length }}" + TEMPLATE
    with pytest.raises(DataError, match="writes earlier messages differently"):
        template_of(base, tmp_path, numbered).encode(Chat(TURNS, "row 3"))


def test_the_loss_is_that_of_transformers_on_the_answers(base: str) -> None:
    task = load_task(spec_of(KEYS | {"pretrained": base, "max_examples": 8}), rank=0, num_ranks=1, device=CPU)
    model = task.make_model().eval()
    inputs, targets_BW = task.next_batch()
    tokens_BT, mask_BT, places_BW = inputs
    labels_BT = torch.full_like(tokens_BT, -100)
    for row, (places_W, targets_W) in enumerate(zip(places_BW, targets_BW, strict=True)):
        labels_BT[row, places_W[places_W >= 0]] = targets_W[places_W >= 0]
    assert (mask_BT == 0).any()
    expected = model.network(
        input_ids=tokens_BT, attention_mask=mask_BT, labels=labels_BT, shift_labels=labels_BT
    ).loss
    assert torch.allclose(task.loss(task.forward(model, inputs, None)[0], targets_BW), expected, atol=1e-5)


@pytest.mark.parametrize("rank", [8, 0])
def test_the_saved_model_answers_and_stops(base: str, tmp_path: Path, rank: int) -> None:
    data = write_rows(
        tmp_path / "a.jsonl", [{"prompt": f"{i}?" * (1 + i % 3), "completion": "Rest."} for i in range(40)]
    )
    keys = KEYS | {"pretrained": base, "data": [data], "adapter_rank": rank, "max_new_tokens": 12}
    task, model, saved = train_and_load(keys, tmp_path, num_steps=40, learning_rate=2e-2)
    assert task.evaluate(model).metrics["token_accuracy"] == 1
    scores = saved.evaluate([data], lambda _: None)
    assert scores.num_rows == 40 and scores.metrics["perplexity"].value < 1.5
    asked = write_rows(
        tmp_path / "b.jsonl", [{"prompt": prompt, "id": 1} for prompt in ("3?", "", "11?11?11?")]
    )
    assert columns_of(saved.predict([asked]))["prediction"] == ["Rest.", None, "Rest."]
    answer = run_card(tmp_path / "model")["answer"]([{"role": "user", "content": "3?"}], do_sample=False)
    assert answer[0]["generated_text"][-1] == {"role": "assistant", "content": "Rest."}
