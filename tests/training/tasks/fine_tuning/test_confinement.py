"""A model, which a run's lead may have made, cannot have a site read anything outside of the model's folder."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import peft
import pytest
import transformers
from helpers.tiny_models import CPU, save_encoder, save_image_model, train_and_load
from helpers.wording import Naming

from p2pcodistill.cli import main
from p2pcodistill.errors import ConfigError
from p2pcodistill.training.config.images import ImagesConfig
from p2pcodistill.training.tasks.folder import saved_module
from p2pcodistill.training.tasks.images.pretrained import Preprocessing
from p2pcodistill.training.tasks.model_folder import find_model
from p2pcodistill.training.tasks.pretrained import load_network, load_tokenizer

COMMIT = "a" * 40
WORD_PIECES = {
    "type": "WordPiece",
    "unk_token": "[UNK]",
    "continuing_subword_prefix": "##",
    "max_input_chars_per_word": 99,
}
RECORD = "a record of this site"
TOKENIZER, INDEX, PROCESSOR = (
    "tokenizer_config.json",
    "model.safetensors.index.json",
    "preprocessor_config.json",
)


@pytest.fixture(scope="module")
def encoder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = save_encoder(tmp_path_factory.mktemp("encoder"))
    (folder / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nown\n")
    return folder


@pytest.fixture
def snapshot(encoder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The model lead/model in the hub's cache, at a site that works in a folder with its records."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    Path("notes").write_text(f"[UNK]\n{RECORD}\n")
    return shutil.copytree(encoder, tmp_path / "cache/models--lead--model/snapshots" / COMMIT)


def edit(path: Path, keys: dict[str, Any]) -> None:
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | keys))


def load_all(name: str) -> None:
    load_tokenizer(name, COMMIT)
    load_network(name, COMMIT, "AutoModel")


@pytest.mark.parametrize(
    ("file", "keys"),
    [
        (TOKENIZER, {"vocab": "notes"}),
        (TOKENIZER, {"init_inputs": ["notes"]}),
        ("special_tokens_map.json", {"vocab_file": "notes"}),
        ("tokenizer.json", {"model": WORD_PIECES | {"vocab": "notes"}}),
    ],
)
def test_what_makes_the_library_read_a_sites_file_is_refused(snapshot: Path, file: str, keys: Any) -> None:
    if file != "tokenizer.json":
        (snapshot / "tokenizer.json").unlink()
    if "init_inputs" in keys:
        (snapshot / "vocab.txt").unlink()
    edit(snapshot / file, keys)
    with pytest.raises(ConfigError, match=f"{file} of lead/model names a path in"):
        load_tokenizer("lead/model", COMMIT)
    assert RECORD in transformers.AutoTokenizer.from_pretrained(snapshot).get_vocab()


@pytest.mark.parametrize("is_folder", [False, True])
@pytest.mark.parametrize(
    ("file", "keys", "why"),
    [
        (TOKENIZER, {"merges": "notes"}, "'merges'"),
        (TOKENIZER, {"vocab": {"__type": "AddedToken", "content": "notes"}}, "'vocab'"),
        (TOKENIZER, {"sp_model_kwargs": {"model_file": "notes"}}, "'model_file'"),
        (TOKENIZER, {"mecab_kwargs": {"mecab_option": "-d notes"}}, "'mecab_option'"),
        (TOKENIZER, {"of_a_later_release": [{"source": "../notes"}]}, "'source'"),
        (TOKENIZER, {"fast_tokenizer_files": ["/srv/tokenizer.1.0.json"]}, "'fast_tokenizer_files'"),
        (TOKENIZER, {"chat_template": [{"name": "../../x", "template": ""}]}, "'chat_template'"),
        (TOKENIZER, {"tokenizer_class": "RagTokenizer"}, "of another kind"),
        ("special_tokens_map.json", {"merges_file": 3}, "'merges_file'"),
        ("special_tokens_map.json", {"name_or_path": "other"}, "'name_or_path'"),
        ("config.json", {"tokenizer_class": "AutoProcessor"}, "of another kind"),
        ("config.json", {"model_type": "rag"}, "for retrieval"),
        ("config.json", {"configuration_files": ["config.1/../../x.json"]}, "'configuration_files'"),
        ("config.json", {"transformers_weights": "../model.safetensors"}, "'transformers_weights'"),
        ("config.json", {"transformers_weights": "adapter_model.bin"}, "that is no .safetensors"),
        ("config.json", {"vision_config": {"model_args": {"checkpoint_path": "own"}}}, "'checkpoint_path'"),
        ("config.json", {"architecture": "local-dir:own"}, "'architecture'"),
        (INDEX, {"weight_map": {"a": "/srv/model.safetensors"}}, "'weight_map'"),
        (INDEX, {"weight_map": {"a": "part/../../model.safetensors"}}, "'weight_map'"),
        (INDEX, {"weight_map": {"a": "pytorch_model.bin"}}, "that is no .safetensors"),
    ],
)
def test_no_file_of_a_model_names_a_path(
    snapshot: Path, file: str, keys: Any, why: str, is_folder: bool
) -> None:
    edit(snapshot / file, keys)
    with pytest.raises(ConfigError, match=why):
        load_all(str(snapshot) if is_folder else "lead/model")


@pytest.mark.parametrize(
    ("file", "key", "other", "keys"),
    [
        ("config.json", "configuration_files", "config.1.0.json", {"transformers_weights": "/a.safetensors"}),
        (
            "config.json",
            "transformers_weights",
            "a.safetensors.index.json",
            {"weight_map": {"a": "/a.safetensors"}},
        ),
        (TOKENIZER, "fast_tokenizer_files", "tokenizer.1.0.json", {"model": {"vocab": "notes"}}),
    ],
)
def test_nor_does_a_file_that_another_names(
    snapshot: Path, file: str, key: str, other: str, keys: Any
) -> None:
    edit(snapshot / file, {key: [other] if key.endswith("files") else other})
    edit(snapshot / other, keys)
    with pytest.raises(ConfigError, match=f"{other} of lead/model names a path"):
        load_all("lead/model")


def test_paths_that_an_author_has_left_behind_are_not_followed(snapshot: Path) -> None:
    (snapshot / "tokenizer.json").unlink()
    stale = dict.fromkeys(
        ("vocab_file", "tokenizer_file", "special_tokens_map_file", "name_or_path"), "notes"
    )
    edit(snapshot / TOKENIZER, stale | {"sep_token": "/SEP", "chat_template": "a.b"})
    edit(snapshot / "config.json", {"_name_or_path": "/home/a/bert", "output_dir": "/home/a/out"})
    pieces = load_tokenizer("lead/model", COMMIT).get_vocab()
    assert "own" in pieces and RECORD not in pieces
    load_network("lead/model", COMMIT, "AutoModel")


def test_a_model_in_shards_loads(snapshot: Path) -> None:
    load_network("lead/model", COMMIT, "AutoModel")[0].save_pretrained("sharded", max_shard_size="10KB")
    assert load_network("sharded", "main", "AutoModel")[1] == () and Path("sharded", INDEX).exists()


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ({"repo_path": "own", "class_info_file": "notes"}, "names a path"),
        ({"image_processor_type": "AutoTokenizer"}, "kind"),
    ],
)
@pytest.mark.parametrize("is_nested", [False, True])
def test_nor_does_an_image_processor(tmp_path: Path, keys: Any, why: str, is_nested: bool) -> None:
    save_image_model(tmp_path)
    edit(
        *(
            (tmp_path / "processor_config.json", {"image_processor": keys})
            if is_nested
            else (tmp_path / PROCESSOR, keys)
        )
    )
    with pytest.raises(ConfigError, match=why):
        Preprocessing(str(tmp_path), ImagesConfig(name="images", pretrained=str(tmp_path)))


@pytest.mark.parametrize(
    ("link", "target"),
    [
        ("vocab.txt", "notes"),
        ("vocab.json", "missing"),
        ("additional_chat_templates", "."),
        ("additional_chat_templates/a.jinja", "notes"),
        ("parts", "."),
    ],
)
def test_no_link_leaves_the_folder(snapshot: Path, link: str, target: str) -> None:
    edit(snapshot / INDEX, {"weight_map": {"a": "parts/a.safetensors"}})
    (snapshot / link).unlink(missing_ok=True)
    (snapshot / link).parent.mkdir(exist_ok=True)
    (snapshot / link).symlink_to(Path(target).absolute())
    with pytest.raises(ConfigError, match="is a link"):
        load_all(str(snapshot))


def test_a_snapshot_may_link_to_its_blobs_and_no_further(snapshot: Path) -> None:
    (blobs := snapshot.parents[1] / "blobs").mkdir()
    for file in [*snapshot.iterdir()]:
        file.rename(blobs / file.name)
        file.symlink_to(f"../../blobs/{file.name}")
    Path("alias").symlink_to(snapshot)
    load_all("alias")
    (blobs / "vocab.txt").unlink()
    (blobs / "vocab.txt").symlink_to(Path("notes").absolute())
    with pytest.raises(ConfigError, match=r"vocab\.txt is a link that leaves"):
        load_all("alias")


def test_a_saved_model_that_somebody_has_sent_is_held_to_the_same(
    encoder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (notes := tmp_path / "notes.csv").write_text(
        "text,label\n" + "".join(f"n{i},{'ab'[i % 2]}\n" for i in range(32))
    )
    keys = {"name": "text-classification", "pretrained": str(encoder), "data": [notes], "classes": ["a", "b"]}
    train_and_load(keys, tmp_path, num_steps=1)

    def load(file: str, keys: dict[str, Any]) -> None:
        shutil.rmtree(tmp_path / "mail/sent", ignore_errors=True)
        edit(shutil.copytree(tmp_path / "model", tmp_path / "mail/sent") / file, keys)
        config, path = find_model(tmp_path / "mail/sent")
        saved_module(config.name).load(config, path, CPU)

    load("adapter_config.json", {"base_model_name_or_path": str(tmp_path / "not read")})
    for model, is_told in (("mail/sent", True), ("model", False)):
        assert (
            main(["predict", str(tmp_path / model), str(notes), "--out", str(tmp_path / f"{is_told}.csv")])
            == 0
        )
        assert (capsys.readouterr().err == Naming("has adapters", encoder)) == is_told
    assert (
        main(
            [
                "own-model",
                str(tmp_path / "mail/sent"),
                str(notes),
                "--out",
                f"{tmp_path}/ours",
                "--steps",
                "1",
            ]
        )
        == 0
    )
    assert capsys.readouterr().err == Naming("has adapters", encoder)
    chats = {"name": "chat", "pretrained": "a/b", "chat_template": str(notes)}
    on_the_hub = keys | {"data": [], "pretrained": "a/b", "revision": "../../x"}
    for file, changed, why in [
        (TOKENIZER, {"vocab": str(notes)}, "'vocab'"),
        ("adapter_config.json", {"corda_config": {"cache_file": str(notes)}}, "'cache_file'"),
        ("adapter_config.json", {"peft_type": "XLORA", "adapters": {"0": str(tmp_path)}}, "'adapters'"),
        ("adapter_config.json", {"megatron_config": {"a": 1}}, "'megatron_config'"),
        ("p2pcodistill.json", {"task": chats}, "names a path in task.chat_template"),
        ("p2pcodistill.json", {"task": on_the_hub}, "is a path"),
    ]:
        with pytest.raises(ConfigError, match=why):
            load(file, changed)


def test_adapters_on_the_hub_do_not_choose_a_local_base(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    snapshot, own = tmp_path / "models--lead--model" / "snapshots" / COMMIT, tmp_path / "own"
    sizes = {"hidden_size": 4, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 4}
    network = transformers.BertModel(transformers.BertConfig(vocab_size=8, **sizes))
    network.save_pretrained(own)
    network.save_pretrained(snapshot)
    assert load_network("lead/model", COMMIT, "AutoModel")[0].base_commit == COMMIT

    peft.get_peft_model(network, peft.LoraConfig(r=1, target_modules=["query"])).save_pretrained(snapshot)
    path = snapshot / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"base_model_name_or_path": str(own)}))

    with pytest.raises(ConfigError, match="has adapters"):
        load_network("lead/model", COMMIT, "AutoModel")
    assert load_network(str(snapshot), "main", "AutoModel")[0].name_or_path == str(snapshot)
