"""The head from sums: against scikit-learn, for any dealing of the rows, and in the reference loop."""

import io
import json
import random
from types import SimpleNamespace

import pytest
import tomli_w
import torch
from federated.sums.withholding import withhold
from helpers.jobs_here import in_process
from helpers.lone_sites import spec_of
from helpers.tiny_models import (
    save_causal_model,
    save_encoder,
    save_image_model,
    save_sentence_encoder,
    write_rows,
)
from safetensors.torch import load_file
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from torch import nn
from torch.nn import functional

from p2pcodistill.assembly.config import FormerMembers
from p2pcodistill.codistiller import Codistiller
from p2pcodistill.core.config.codistillation import CodistillationConfig
from p2pcodistill.core.diagnostics import Warner
from p2pcodistill.core.telemetry.node_events import FramePublished
from p2pcodistill.core.telemetry.training_events import TaskDescribed, WorkerWarned
from p2pcodistill.core.topology.build import build_topology
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import GlobalModelConfig
from p2pcodistill.federated.global_model.events import GlobalModelFinished
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.discriminant import Moments, OneOfClasses, SeveralLabels
from p2pcodistill.federated.sums.events import RowsLacking, StepsJudged, SumTaken
from p2pcodistill.federated.sums.head import HeadExamples, fit_head
from p2pcodistill.federated.sums.last_layer import LastLayer
from p2pcodistill.simulation.copies import Copies
from p2pcodistill.simulation.lockstep_sums import sum_in_lockstep
from p2pcodistill.simulation.processes.run import simulate
from p2pcodistill.simulation.scenario.faults import FaultConfig
from p2pcodistill.simulation.virtual.training_job import ReferenceStudent
from p2pcodistill.training.trainer.from_sums.class_counts import counts_to_add
from p2pcodistill.training.trainer.from_sums.head import HeadStart
from p2pcodistill.training.trainer.home.own_loop import OwnLoop
from p2pcodistill.training.trainer.learner import Learner
from p2pcodistill.training.trainer.loop import Training


def blobs(num_rows, num_classes=4, num_features=12, distance=0.6):
    labels_N = torch.arange(num_rows) % num_classes
    mixing_DD = torch.randn(num_features, num_features)
    means_KD = distance * torch.randn(num_classes, num_features)
    return ((means_KD[labels_N] + torch.randn(num_rows, num_features)) @ mixing_DD + 3).double(), labels_N


def moments_of(features_ND, targets_NK):
    moments = Moments.zeros(targets_NK.shape[1], features_ND.shape[1])
    moments.add(features_ND, targets_NK.double())
    return moments.unpacked(moments.packed())


def test_the_discriminant_is_that_of_scikit_learn():
    features_ND, labels_N = blobs(2000)
    fit = OneOfClasses(moments_of(features_ND, functional.one_hot(labels_N)), torch.zeros(4))
    weight_KD, bias_K = fit.layer(fit.grid.index((1.0,)), has_bias=True)
    theirs = LinearDiscriminantAnalysis(solver="lsqr", shrinkage=0.05).fit(features_ND, labels_N)
    expected_NK = torch.from_numpy(theirs.predict_proba(features_ND))
    torch.testing.assert_close(
        (features_ND @ weight_KD.T + bias_K).softmax(1), expected_NK, atol=1e-8, rtol=0
    )


@pytest.mark.parametrize("kind", [OneOfClasses, SeveralLabels])
def test_the_temperature_is_chosen_by_losses_like_those_of_new_rows(kind):
    features_ND, labels_N = blobs(4400, num_features=60, distance=0.25)
    targets_NK = functional.one_hot(labels_N).double()
    fit = kind(moments_of(features_ND[:400], targets_NK[:400]), torch.full((4,), -1.1))
    loss = functional.cross_entropy if kind is OneOfClasses else functional.binary_cross_entropy_with_logits
    layers = [fit.layer(setting, has_bias=True) for setting in range(len(fit.grid))]
    new_G, seen_G = (
        torch.stack(
            [loss(functional.linear(features_ND[rows], *layer), targets_NK[rows]) for layer in layers]
        )
        for rows in (slice(400, None), slice(400))
    )
    left_out_G = fit.losses(features_ND[:400], targets_NK[:400]) / 400
    assert new_G[left_out_G.argmin()] < 1.1 * new_G.min()
    assert abs(left_out_G.min() - new_G.min()) < abs(seen_G.min() - new_G.min())


class Site:
    """A linear model on given features, of which only the head is computed."""

    is_preparing = True

    def __init__(self, join, features_ND, labels_N):
        self.model = nn.Sequential(nn.Dropout(0.5), nn.Linear(features_ND.shape[1], 5))
        self.codistiller, inputs_ND = join(self.model), features_ND.float()
        layer = LastLayer(self.model, lambda: self.model(inputs_ND[:1]))
        layer.remove_dropout()
        rows = HeadExamples(labels_N, lambda indices_B: self.model(inputs_ND[indices_B]), 256)
        self._steps = fit_head(self.codistiller.sums, layer, rows)

    def update(self):
        try:
            return next(self._steps) is None
        except StopIteration as end:
            self.head = end.value
            return False


@pytest.mark.parametrize("has_several", [False, True])
def test_the_head_is_the_pooled_one_for_any_dealing_and_rare_classes_are_not_summed(has_several):
    features_ND, classes_N = blobs(603)
    classes_N[600:], features_ND[600:] = 4, 1e6 * (not has_several) + features_ND[600:]
    labels_N = functional.one_hot(classes_N) if has_several else classes_N
    pooled = Site(
        lambda model: Codistiller(model, CodistillationConfig(), exchange=None, teachers=[]),
        features_ND,
        labels_N,
    )
    assert not pooled.update() and pooled.head.rare_classes == (4,) and pooled.model[0].p == 0
    predicted_N = pooled.model(features_ND[:600].float()).argmax(1)
    theirs = LinearDiscriminantAnalysis(solver="lsqr", shrinkage=0.05).fit(features_ND[:600], classes_N[:600])
    expected = theirs.score(features_ND[:600], classes_N[:600])
    assert (predicted_N == classes_N[:600]).float().mean() > expected - 0.03 and 4 not in predicted_N

    for owners_N in (classes_N % 3, (torch.arange(603) > 20).long() + (torch.arange(603) > 500)):
        copies = Copies(
            build_topology("ring", ["0", "1", "2"]),
            lambda name, join, of=owners_N: Site(
                join, features_ND[of == int(name)], labels_N[of == int(name)]
            ),
            sums=SumsConfig(),
        )
        copies.run()
        first, *others = (site.model.state_dict() for site in copies.students.values())
        torch.testing.assert_close(first, pooled.model.state_dict(), rtol=1e-3, atol=1e-3)
        assert all(torch.equal(first[key], other[key]) for other in others for key in first)


def test_a_model_without_a_linear_head_is_refused():
    model = nn.Sequential(nn.Linear(3, 2), nn.Tanh())
    with pytest.raises(ConfigError, match="linear layer"):
        LastLayer(model, lambda: model(torch.ones(2, 3)))


WORDS = {"x": "a b c", "y": "d e f", "z": "g h i"}


def text_task(folder, name, labels, pretrained, **keys):
    chance = random.Random(name)
    rows = [
        {"text": " ".join(chance.choices(WORDS[label].split(), k=6)), "label": label} for label in labels * 60
    ]
    data = [str(write_rows(folder / f"{name}.jsonl", rows))]
    return {
        "name": "text-classification",
        "pretrained": str(pretrained),
        "classes": [*WORDS],
        "data": data,
        **keys,
    }


def spec_with_sums(task, folder, num_steps, **tables):
    spec = spec_of(task, folder, precision="float32", initialisation_seed=0, checkpoint_interval_steps=2)
    spec.training_folder.mkdir(parents=True, exist_ok=True)
    training = spec.training.model_copy(update={"num_steps": num_steps})
    return spec.model_copy(update={"sums": SumsConfig(), "training": training, **tables})


@pytest.mark.parametrize("num_steps", [0, 6])
def test_sites_that_lack_classes_are_killed_or_come_late_end_with_one_model(tmp_path, num_steps):
    encoder, table = save_encoder(tmp_path / "encoder"), GlobalModelConfig(wait_s=30, own_model_share=0)
    specs = {
        name: spec_with_sums(
            text_task(tmp_path, name, labels, encoder), tmp_path / name, num_steps, global_model=table
        )
        for name, labels in {"a": "xy", "b": "z", "late": "x"}.items()
    }
    events = []
    faults = [("kill", "b", 31.5), ("restart", "b", 35.0), ("join", "late", 50.0)]
    copies = Copies(
        build_topology("full", list(specs)),
        lambda name, join: ReferenceStudent(specs[name], join, clock=lambda: 0.0),
        global_model=table,
        sums=SumsConfig(min_members=2),
        step_time_s=1.0,
        faults=[FaultConfig(kind=kind, sites=(site,), at_s=at_s) for kind, site, at_s in faults],
        on_event=lambda _time_s, _site, event: events.append(event),
    )
    copies.run()
    taken = [event for event in events if isinstance(event, SumTaken) and event.title.startswith("head")]
    assert {tuple(event.members) for event in taken if event.members} == {("a", "b")}
    assert (
        len({(tmp_path / name / "model" / "adapter_model.safetensors").read_bytes() for name in specs}) == 1
    )
    assert any(isinstance(event, TaskDescribed) and "rows of 2 sites" in event.facts[-1] for event in events)
    assert any(isinstance(event, FramePublished) for event in events) == bool(num_steps)
    ends = [event for event in events if isinstance(event, GlobalModelFinished)]
    assert {(*sorted(end.steps), end.lacks_majority) for end in ends} == {
        ("a", "b", *["late"] * bool(num_steps), False)
    }
    lacking = {tuple(event.members) for event in events if isinstance(event, RowsLacking)}
    assert lacking == (set() if num_steps else {("late",)})
    described = [json.loads((tmp_path / name / "model" / "global-model.json").read_text()) for name in specs]
    assert len(ends) >= 3 and {each["digest"] for each in described} == {end.digest for end in ends}
    training = copies.students["late"]._training
    assert training.learner.evaluate(training.model).metrics["accuracy"] > 0.9


def test_without_steps_a_minority_and_a_site_with_other_rows_do_not_end_well(tmp_path):
    encoder, table, ends = save_encoder(tmp_path / "encoder"), GlobalModelConfig(wait_s=30), {}
    tasks = {name: text_task(tmp_path, name, "xy", encoder) for name in "abcde"}
    copies = Copies(
        build_topology("full", list(tasks)),
        lambda name, join: ReferenceStudent(
            spec_with_sums(tasks[name], tmp_path / name, 0, global_model=table), join, clock=lambda: 0.0
        ),
        global_model=table,
        sums=SumsConfig(min_members=2),
        faults=[FaultConfig(kind="partition", sites=("a", "b"), from_sites=("c", "d", "e"), at_s=0.0)],
        on_event=lambda _time_s, site, event: (
            isinstance(event, GlobalModelFinished) and ends.update({site: event})
        ),
    )
    copies.run()
    assert len({end.digest for end in ends.values()}) == 2
    assert {site for site, end in ends.items() if end.lacks_majority} == {"a", "b"}
    tasks["e"] = text_task(tmp_path, "e", "xyz", encoder)
    texts = tmp_path / "c.jsonl"  # with the same labels
    texts.write_text(texts.read_text().replace("a b", "b c"))
    for name in "cde":
        copies.network.sites[name].kill()
        copies.network.sites[name].start()
    copies.run()
    assert {site for site, end in ends.items() if end.has_unseen_data} == {"c", "e"}


def test_a_member_whose_last_part_is_held_up_is_awaited_and_all_get_one_head(tmp_path, monkeypatch):
    withhold(monkeypatch, "c", "losses")
    encoder, table, ends = save_encoder(tmp_path / "encoder"), GlobalModelConfig(wait_s=30), {}
    copies = Copies(
        build_topology("full", [*"abc"]),
        lambda name, join: ReferenceStudent(
            spec_with_sums(text_task(tmp_path, name, "xy", encoder), tmp_path / name, 0, global_model=table),
            join,
            clock=lambda: 0.0,
        ),
        global_model=table,
        sums=SumsConfig(),
        step_time_s=1.0,
        on_event=lambda _time_s, site, event: (
            isinstance(event, GlobalModelFinished) and ends.update({site: event})
        ),
    )
    copies.network.clock.call_at(100.0, monkeypatch.undo)
    copies.run()
    assert ends["a"].digest == ends["b"].digest == ends["c"].digest and copies.now_s > 100.0


@pytest.mark.parametrize("kind", ["causal", "all weights", "several labels", "pictures"])
def test_other_classifiers_are_good_without_a_step(tmp_path, kind):
    if kind == "pictures":
        from PIL import Image

        for index in range(90):
            (folder := tmp_path / "pictures" / str(index % 3)).mkdir(parents=True, exist_ok=True)
            colour = [
                random.Random(index).randrange(60) + 150 * (channel == index % 3) for channel in range(3)
            ]
            Image.new("RGB", (32, 32), tuple(colour)).save(folder / f"{index}.png")
        model = str(save_image_model(tmp_path / "base"))
        task = {
            "name": "images",
            "pretrained": model,
            "data": [str(tmp_path / "pictures")],
            "classes": [*"012"],
        }
    else:
        base = (save_causal_model if kind == "causal" else save_encoder)(tmp_path / "base")
        keys = {"all weights": {"adapter_rank": 0}, "several labels": {"multi_label": True}}.get(kind, {})
        task = text_task(tmp_path, "a", "xyz", base, **keys)
    training = Training(spec_with_sums(task, tmp_path / "run", 0), torch.device("cpu"), None)
    training.run()
    assert training.learner.evaluate(training.model).metrics["accuracy"] > 0.9
    assert json.loads((tmp_path / "run" / "model" / "config.json").read_text())["id2label"]


def test_fedavg_gets_the_same_head_as_the_global_model_in_a_scenario(tmp_path):
    encoder = save_encoder(tmp_path / "encoder")
    tasks = [text_task(tmp_path, name, labels, encoder) for name, labels in (("a", "xy"), ("b", "z"))]
    table = {
        "name": "heads",
        "mode": "virtual",
        "sites": [{"name": name, "data": task.pop("data")} for name, task in zip("ab", tasks, strict=True)],
        "data": {"held_out": text_task(tmp_path, "test", "xyz", encoder)["data"]},
        "task": tasks[0],
        "training": {"num_steps": 1, "learning_rate": 1e-9, "precision": "float32"},
        "sums": {},
        "global_model": {"own_model_share": 0.0},
        "arms": [{"name": kind, "kind": kind} for kind in ("fedavg", "global-model")],
    }
    (tmp_path / "heads.toml").write_text(tomli_w.dumps(table))
    assert (
        in_process(simulate, tmp_path / "heads.toml", run_root=tmp_path / "runs", stream=io.StringIO()) == 0
    )
    files = [*(tmp_path / "runs" / "latest").resolve().rglob("model/adapter_model.safetensors")]
    first, *others = (
        next(tensor for name, tensor in load_file(file).items() if name.endswith("classifier.weight"))
        for file in files
    )
    assert len(others) == 3 and first.std() > 1
    # The features of this untrained encoder differ so little that the rounding of their sums shows.
    assert all((first - other).norm() < 0.5 * first.norm() for other in others)


def test_a_class_of_a_few_people_is_only_added_to_the_class_counts_as_a_few(tmp_path):
    rows = [{"age": index, "patient": index, "label": "xy"[index % 2]} for index in range(40)]
    rows += [{"age": index, "patient": 99, "label": "z"} for index in range(9)]
    data = [str(write_rows(tmp_path / "visits.jsonl", rows))]
    task = {"name": "table", "label_column": "label", "classes": [*"xyzw"], "group_column": "patient"}
    others = [row | {"patient": 100 + index} for index, row in enumerate(rows[:10])]
    held_out = [str(write_rows(tmp_path / "others.jsonl", [row | {"age": 50} for row in others]))]
    spec = spec_with_sums(
        task | {"data": data, "held_out": held_out, "hidden_sizes": [4]}, tmp_path / "run", 1
    )
    assert counts_to_add(Learner(spec, torch.device("cpu"))) == [20, 20, 2.5, 0]


@pytest.mark.parametrize(("learning_rate", "keeps_head"), [(3.0, True), (1e-2, False)])
def test_all_sites_save_the_head_alone_unless_the_steps_lower_the_validation_loss(
    tmp_path, monkeypatch, learning_rate, keeps_head
):
    if not keeps_head:  # a head that leaves the steps something to do
        write = LastLayer.write
        monkeypatch.setattr(
            LastLayer, "write", lambda layer, weight, bias: write(layer, 0 * weight, 0 * bias)
        )
    encoder, table = save_sentence_encoder(tmp_path / "encoder"), GlobalModelConfig(own_model_share=0)
    specs, judged = {}, []
    for name in "ab":
        spec = spec_with_sums(
            text_task(tmp_path, name, "xyz", encoder), tmp_path / name, 4, global_model=table
        )
        training = spec.training.model_copy(update={"learning_rate": learning_rate, "warmup_steps": 0})
        specs[name] = spec.model_copy(update={"training": training, "site": name})
    copies = Copies(
        build_topology("full", list(specs)),
        lambda name, join: ReferenceStudent(specs[name], join, clock=lambda: 0.0),
        global_model=table,
        sums=SumsConfig(),
        step_time_s=1.0,
        on_event=lambda _time_s, _site, event: isinstance(event, StepsJudged) and judged.append(event),
    )
    copies.run()
    copies.network.sites["a"].kill()
    copies.network.sites["a"].start()
    copies.run()
    assert len(judged) == 3 and len(set(judged)) == 1
    assert (judged[0].keeps_head, judged[0].num_sites) == (keeps_head, 2)
    for name in specs:
        folder = tmp_path / name / "model"
        adapters = load_file(folder / "adapter_model.safetensors")
        assert any(tensor.any() for key, tensor in adapters.items() if "lora_B" in key) != keeps_head
        assert (
            json.loads((folder / "global-model.json").read_text()).get("steps_discarded", False) == keeps_head
        )
    assert len({(tmp_path / name / "model" / "head.safetensors").read_bytes() for name in specs}) == 1


@pytest.mark.parametrize(
    ("keys", "trouble", "corrects"),
    [
        ({}, "restart", [False, False]),
        ({}, "older checkpoint", [False, True]),
        ({}, "partner dies", [False, True]),
        ({}, "few rows", [True, True]),
        ({"corrects_label_shift": True}, None, [True, True]),
    ],
)
def test_labels_are_not_corrected_while_all_train_from_a_head_that_fits_their_rows(
    tmp_path, monkeypatch, keys, trouble, corrects
):
    table = GlobalModelConfig(wait_s=5, own_model_share=0, **keys)
    encoder, sums = save_encoder(tmp_path / "encoder"), SumsConfig()
    if trouble == "few rows":
        sums = SumsConfig(min_rows_per_feature=1000)
    specs = {
        name: spec_with_sums(
            text_task(tmp_path, name, labels, encoder), tmp_path / name, 10, global_model=table, site=name
        )
        for name, labels in {"a": "xy", "b": "yz"}.items()
    }
    is_corrected, correct, load = [], Codistiller.correct, Codistiller.load_state_dict

    def watch(codistiller, logits):
        corrected = correct(codistiller, logits)
        if codistiller.logit_shift[0] > 0:  # only the site a has that class
            is_corrected.append(not torch.equal(corrected, logits))
        return corrected

    def load_older(codistiller, state):
        (entries,) = state["noted_held_out_loss"]
        del entries["global_model"]["head_members"]
        load(codistiller, state)

    monkeypatch.setattr(Codistiller, "correct", watch)
    if trouble == "older checkpoint":
        monkeypatch.setattr(Codistiller, "load_state_dict", load_older)
    restart = [("kill", "a"), ("restart", "a")]
    faults = {"restart": restart, "older checkpoint": restart, "partner dies": [("kill", "b")]}
    Copies(
        build_topology("full", list(specs)),
        lambda name, join: ReferenceStudent(specs[name], join, clock=lambda: 0.0),
        codistillation=CodistillationConfig(exchange_interval_steps=2),
        global_model=table,
        sums=sums,
        step_time_s=1.0,
        faults=[FaultConfig(kind=kind, sites=(site,), at_step=3) for kind, site in faults.get(trouble, ())],
    ).run()
    assert [is_corrected[0], is_corrected[-1]] == corrects


@pytest.mark.parametrize("does_help", [True, False])
def test_an_own_model_takes_up_the_sites_head_if_that_helps_and_spares_other_classes(tmp_path, does_help):
    task = text_task(tmp_path, "a", "xy", save_encoder(tmp_path / "base"))
    if not does_help:
        swapped = [{"text": WORDS[words], "label": label} for words, label in ("xy", "yx")]
        task["held_out"] = [str(write_rows(tmp_path / "swapped.jsonl", swapped))]
    learner = Learner(spec_with_sums(task, tmp_path / "run", 1), torch.device("cpu"))
    weight_KD = HeadStart(learner).layer.linear.weight
    before_KD, loss_before = weight_KD.clone(), learner.evaluate(learner.model).loss
    codistiller = Codistiller(learner.model, CodistillationConfig(), exchange=None, teachers=[])
    with OwnLoop(learner, learner.model, codistiller.context.ranks, shift_K=None).student_of(codistiller):
        assert (learner.evaluate(learner.model).loss < loss_before / 2) == does_help
        assert (weight_KD != before_KD).any(1).tolist() == [does_help, does_help, False]
        torch.testing.assert_close(weight_KD.sum(0), before_KD.sum(0), atol=1e-3, rtol=0)


def test_a_lone_site_keeps_its_head_if_the_steps_do_harm(tmp_path):
    spec = spec_with_sums(
        text_task(tmp_path, "a", "xyz", save_encoder(tmp_path / "base")), tmp_path / "run", 3
    )
    harmful = spec.training.model_copy(update={"learning_rate": 3.0, "warmup_steps": 0, "average_decay": 0.5})
    training = Training(spec.model_copy(update={"training": harmful}), torch.device("cpu"), None)
    training.run()
    adapters = load_file(tmp_path / "run" / "model" / "adapter_model.safetensors")
    assert not any(tensor.any() for key, tensor in adapters.items() if "lora_B" in key)
    assert training.learner.evaluate(training.model).metrics["accuracy"] > 0.9


@pytest.mark.parametrize(
    ("new_labels", "num_steps", "is_added"),
    [("", 0, True), ("xy" * 10, 0, False), ("x" * 70 + "y", 0, False), ("xy" * 35, 0, True), ("x", 2, False)],
)
def test_no_second_head_has_the_rows_of_a_site_of_which_only_a_few_have_changed(
    tmp_path, new_labels, num_steps, is_added
):
    encoder, events = save_encoder(tmp_path / "encoder"), []
    held_out = text_task(tmp_path, "held-out", "xy", encoder)["data"]
    tasks = {name: text_task(tmp_path, name, "xy", encoder, held_out=held_out) for name in "abc"}

    def take(*withdrawals):
        def work(name):
            former = FormerMembers(withdrawals=withdrawals)
            spec = spec_with_sums(tasks[name], tmp_path / name, num_steps, former=former)
            start = HeadStart(Learner(spec, torch.device("cpu")))
            site = {
                "exchanging": None,
                "report": events.append,
                "context": SimpleNamespace(warn=Warner(events.append)),
            }
            return lambda sums: start.take(SimpleNamespace(sums=sums, **site))

        return sum_in_lockstep({name: (SumsConfig(), work(name)) for name in tasks})["a"]

    take()
    rows = [{"text": f"{WORDS[label]} {index}", "label": label} for index, label in enumerate(new_labels)]
    tasks["c"]["data"] += [str(write_rows(tmp_path / "new.jsonl", rows))] if rows else []
    if is_added:
        assert take("revoked").members == ("a", "b", "c")
    elif num_steps:
        assert take("revoked").members == ("a", "b") and isinstance(events[0], WorkerWarned)
    else:
        with pytest.raises(ConfigError, match="have changed"):
            take("revoked")
