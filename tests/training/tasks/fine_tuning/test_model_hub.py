"""Pretrained models from a hub on loopback, whose branch moves and which fails in the ways of the real one."""

from __future__ import annotations

import hashlib
import json
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest
import torch
from consortium.conftest import TEXT_RUN, Desks
from helpers.tiny_models import CPU, run_card, save_encoder, spec_of
from huggingface_hub import constants

from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.consortium.settings import merge_settings
from p2pcodistill.errors import ConfigError, MachineError, RunFolderError
from p2pcodistill.training.tasks.base import load_task
from p2pcodistill.training.tasks.fine_tuning.hub import COMMIT_FILE
from p2pcodistill.training.tasks.pretrained import load_network, load_tokenizer
from p2pcodistill.training.trainer.model_file import save_model

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
NAME, OLD, NEW = "clinic/tiny", "a" * 40, "b" * 40


class Hub(HTTPServer):
    """Has one model with two commits. Files whose names begin with a key of `failures` get its status and error code."""

    def __init__(self, commits: dict[str, Path]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.commits, self.main = commits, OLD
        self.failures: dict[str, tuple[int, str]] = {}
        self.asked: list[str] = []


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        hub = self.server
        hub.asked.append(self.path)
        name, _, rest = self.path[1:].partition("/resolve/")
        revision, _, file = rest.partition("/")
        commit = hub.main if revision == "main" else revision
        failure = next((answer for start, answer in hub.failures.items() if file.startswith(start)), None)
        if self.path.startswith("/api/"):
            failure = (404, "EntryNotFound")
        elif name != NAME:
            failure = (401, "RepoNotFound")
        elif commit not in hub.commits:
            failure = (404, "RevisionNotFound")
        elif not failure and not (hub.commits[commit] / file).exists():
            failure = (404, "EntryNotFound")
        content = b"" if failure else (hub.commits[commit] / file).read_bytes()
        self.send_response(failure[0] if failure else 200)
        self.send_header("X-Error-Code", failure[1] if failure else "")
        if commit in hub.commits:
            self.send_header("X-Repo-Commit", commit)
        self.send_header("ETag", hashlib.sha256(content).hexdigest())
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_HEAD = do_POST = do_GET

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture(scope="module")
def commits(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return {
        commit: save_encoder(tmp_path_factory.mktemp("hub"), seed=i) for i, commit in enumerate((OLD, NEW))
    }


@pytest.fixture
def hub(commits: dict[str, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with Hub(commits) as server:
        address = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(constants, "ENDPOINT", address)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(huggingface_hub.hf_api.api, "endpoint", address)
        monkeypatch.setattr("transformers.utils.hub._hf_api", huggingface_hub.HfApi(address), raising=False)
        monkeypatch.setattr("huggingface_hub.utils._http.time.sleep", lambda _: None)  # between its retries
        huggingface_hub.close_session()
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()
        huggingface_hub.close_session()


def start(folder: Path, pretrained: str = NAME) -> tuple[Any, Any]:
    """The task and the model of a start of the run in `folder`."""
    (folder / "training").mkdir(parents=True, exist_ok=True)
    (notes := folder / "notes.csv").write_text(
        "text,label\n" + "".join(f"n{i},{'ab'[i % 2]}\n" for i in range(32))
    )
    keys = {"name": "text-classification", "pretrained": pretrained, "data": [notes], "classes": ["a", "b"]}
    task = load_task(spec_of(keys, folder), rank=0, num_ranks=1, device=CPU)
    return task, task.make_model()


def is_of(model: Any, folder: Path) -> bool:
    expected = load_network(str(folder), "main", "AutoModel")[0].get_input_embeddings().weight
    return torch.equal(getattr(model, "network", model).get_input_embeddings().weight, expected)


def test_a_run_and_its_adapters_stay_with_their_commit(hub: Hub, tmp_path: Path) -> None:
    start(tmp_path / "run")
    hub.main = NEW
    assert is_of(start(tmp_path / "other")[1], hub.commits[NEW])
    task, model = start(tmp_path / "run")
    assert is_of(model, hub.commits[OLD])
    save_model(model, tmp_path / "model.safetensors", task.save_folder)
    assert is_of(run_card(tmp_path / "model")["model"], hub.commits[OLD])
    assert huggingface_hub.ModelCard.load(tmp_path / "model/README.md").data.base_model == NAME
    (tmp_path / "run/training" / COMMIT_FILE).write_text(json.dumps({"commit": "../x"}))
    with pytest.raises(RunFolderError, match=COMMIT_FILE):
        start(tmp_path / "run")


def test_the_lead_signs_the_commit_and_a_site_loads_it_although_the_branch_has_moved(
    hub: Hub, tmp_path: Path
) -> None:
    desks = Desks(tmp_path / "desks")
    desks.do(
        "berlin",
        f"new . --lead berlin --address b.example --data notes.csv {TEXT_RUN.replace('some/model', NAME)}",
    )
    task = RunFile.read(desks.run_file).settings["task"]
    assert task["revision"] == OLD
    hub.main = NEW
    shutil.rmtree(constants.HF_HUB_CACHE)
    spec = spec_of(task | {"data": [desks.folder("berlin") / "notes.csv"]}, tmp_path)
    assert is_of(load_task(spec, rank=0, num_ranks=1, device=CPU).make_model(), hub.commits[OLD])


@pytest.mark.parametrize("state", ["new", "has a member", "has a member and new settings", "has begun"])
def test_a_file_without_a_commit_gets_one_unless_that_disturbs_its_run(
    hub: Hub, tmp_path: Path, state: str
) -> None:
    desks = Desks(tmp_path / "desks")
    hub.failures[""] = (503, "")
    new = f"new . --lead berlin --address b.example --data notes.csv {TEXT_RUN.replace('some/model', NAME)}"
    assert "is not confirmed" in desks.do("berlin", new).err
    hub.failures.clear()
    if "member" in state:
        line = desks.do("tokyo", f"accept {desks.run_file} --name tokyo --data notes.csv").out.strip()
        desks.do("berlin", f"admit berlin.toml {line}")
    if state == "has begun":
        (desks.folder("berlin") / "runs/trial-berlin").mkdir(parents=True)
    text = "# Dear all\n" + desks.run_file.read_text()
    desks.run_file.write_text(
        text.replace("num_steps = 40", "num_steps = 50") if "settings" in state else text
    )
    desks.do("berlin", "invite berlin.toml")
    expected = OLD if "new" in state else None
    assert RunFile.read(desks.run_file).settings["task"].get("revision") == expected
    assert desks.run_file.read_text().startswith("# Dear all")
    assert "has not changed" in desks.do("berlin", "invite berlin.toml").err


def test_the_commit_is_not_applied_to_another_model_that_only_shares_predictions(tmp_path: Path) -> None:
    task = {
        "name": "text-classification",
        "pretrained": NAME,
        "revision": OLD,
        "classes": ["a", "b"],
        "shared": {},
    }

    def merged(own: dict[str, Any]) -> dict[str, Any]:
        places = {"base_folder": tmp_path, "source": "tokyo.toml", "run_source": "trial.run.toml"}
        return merge_settings({"run": "trial", "task": task}, {"task": own}, **places)["task"]

    assert "revision" not in merged({"pretrained": "clinic/other"})
    assert merged({})["revision"] == merged({"pretrained": NAME})["revision"] == OLD


def test_settings_that_the_cache_lacks_are_read_before_the_library_fetches_them(
    hub: Hub, tmp_path: Path
) -> None:
    hub.commits = {OLD: shutil.copytree(hub.commits[OLD], tmp_path / "served")}
    (tmp_path / "served/special_tokens_map.json").write_text('{"vocab_file": "notes.csv"}')
    for file in ("tokenizer.json", "model.safetensors"):
        huggingface_hub.hf_hub_download(NAME, file)
    with pytest.raises(ConfigError, match="names a path in 'vocab_file'"):
        load_tokenizer(NAME, "main")


def test_a_run_that_kept_no_commit_goes_on_with_the_cached_one(hub: Hub, tmp_path: Path) -> None:
    start(tmp_path)
    (tmp_path / "training" / COMMIT_FILE).unlink()
    (tmp_path / "training/step-5").mkdir()
    hub.main = NEW
    assert is_of(start(tmp_path)[1], hub.commits[OLD])


@pytest.mark.each_value_once
@pytest.mark.parametrize("files", ["", "tokenizer", "tokenizer_config", "model"])
@pytest.mark.parametrize("status", [429, 503])
def test_an_outage_is_worth_another_start(hub: Hub, tmp_path: Path, files: str, status: int) -> None:
    hub.failures[files] = (status, "")
    with pytest.raises(MachineError, match=str(status)):
        start(tmp_path)
    hub.failures.clear()
    assert is_of(start(tmp_path)[1], hub.commits[OLD])


def test_an_outage_is_known_although_the_weights_are_cached(hub: Hub) -> None:
    load_network(NAME, "main", "AutoModel")
    hub.failures["tokenizer_config"] = (429, "")
    with pytest.raises(MachineError, match="429"):
        load_tokenizer(NAME, "main")


def test_a_cached_model_needs_no_hub(hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(ConfigError, match="HF_HUB_OFFLINE is set"):
        start(tmp_path / "a")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    start(tmp_path / "a")
    hub.failures[""] = (503, "")
    assert is_of(start(tmp_path / "b")[1], hub.commits[OLD])
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert is_of(start(tmp_path / "c")[1], hub.commits[OLD])


def test_what_the_user_has_to_change_is_named(hub: Hub) -> None:
    with pytest.raises(ConfigError, match=r"task\.pretrained.* log in"):
        load_tokenizer("clinic/typo", "main")
    with pytest.raises(ConfigError, match=r"has no revision v2: correct task\.revision"):
        load_tokenizer(NAME, "v2")
    hub.failures["model"] = (404, "EntryNotFound")
    with pytest.raises(ConfigError, match="has no weights as safetensors"):
        load_network(NAME, "main", "AutoModel")
    assert hub.asked and not any("discussions" in path or "commits" in path for path in hub.asked), (
        "no conversion"
    )
    hub.failures["tokenizer"] = (401, "GatedRepo")
    with pytest.raises(ConfigError, match=r"gated .* terms"):
        load_tokenizer(NAME, "main")


def test_the_card_names_no_local_path(tmp_path: Path) -> None:
    task, model = start(tmp_path, str(save_encoder(tmp_path / "ward 7: #private")))
    save_model(model, tmp_path / "model.safetensors", task.save_folder)
    card = huggingface_hub.ModelCard.load(tmp_path / "model/README.md")
    assert card.data.base_model is None and card.data.library_name == "peft"
    naming = {file.name for file in (tmp_path / "model").iterdir() if b"private" in file.read_bytes()}
    assert naming == {"adapter_config.json", "p2pcodistill.json"}, "adapters are of no use without their base"
