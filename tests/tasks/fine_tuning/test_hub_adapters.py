"""A model on the hub, which a run's lead may have put there, cannot make a site load one from its own disk."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pcodistill.errors import ConfigError
from p2pcodistill.tasks.pretrained import load_network

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
COMMIT = "a" * 40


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
