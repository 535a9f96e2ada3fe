"""What a site agrees to when it accepts a run's file, in words."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.script import ignored_keys
from p2pcodistill.cards.config import FIELDS, FIGURES
from p2pcodistill.consortium.members import fingerprint
from p2pcodistill.consortium.run_file import RunFile
from p2pcodistill.core.runfolder import flatten
from p2pcodistill.core.words import named
from p2pcodistill.training.config.common_keys import pretrained_of
from p2pcodistill.training.config.sum_terms import what_is_defended, what_is_summed
from p2pcodistill.training.config.sums import is_exact


def describe_terms(run_file: RunFile, config: NodeConfig) -> Iterator[tuple[str, str]]:
    """Pairs of a heading and a text, for the site of `config`. Every setting of the run is among them."""
    listed = run_file.listed
    yield "run", run_file.run
    yield "lead", str(listed.lead)
    if listed.keys[-1] != listed.lead.identity:
        yield "", f"signs with the key {fingerprint(listed.keys[-1])}, which it keeps apart"
    for member in listed.members:
        if member != listed.lead:
            yield "member", str(member)
    for member in listed.absent:
        yield "former", f"{member.name}, whose contribution stays in the model"
    yield from _under(
        "settings",
        _settings({key: value for key, value in run_file.settings.items() if key not in ("run", "study")}),
    )
    yield from _under("study", _what_may_be_run(config))
    yield (
        "until",
        ("it is stopped" if config.study else "it has finished or is stopped")
        if config.last_day is None
        else f"the end of {config.last_day} (UTC) at the latest",
    )
    if config.only_relays:
        yield "does", "trains nothing, and passes on what the members send each other, which it cannot read"
        yield from _under("card", _on_its_card(config) if config.cards else ())
        return
    if config.uses_task:
        own = [*config.task.data, *config.task.held_out, *config.task.unlabelled_data]
        yield (
            "reads",
            f"{', '.join(map(str, own)) or 'the data that comes with the task'}; no row leaves this site",
        )
        if name := run_file.settings.get("task", {}).get("pretrained"):
            is_own = pretrained_of(config.task) not in (None, name)
            yield (
                "loads",
                "its own copy of the model"
                if is_own
                else f"{name} from the Hugging Face hub, without its code",
            )
    else:
        yield "runs", f"its own {'training' if config.trains else 'testing'} code, and none of the lead's"
        if ignored := ignored_keys(config):
            yield "warning", f"that code ignores {', '.join(ignored)}, which only built-in tasks read"
    yield from _under("sends", (*_what_leaves(config), *_what_is_served(config)))
    yield from _under("sums", what_is_summed(config))
    yield from _under("defence", what_is_defended(config))
    yield from _under("card", _on_its_card(config))
    yield (
        "to",
        f"every member that {listed.lead_name} or a successor admits, also later, unless this site pins the members",
    )
    if relays := [member.name for member in listed.members if member.only_relays]:
        yield (
            "relays",
            f"not to {' or '.join(relays)}, which only sees who sends how many bytes to whom, and when",
        )


def _what_may_be_run(config: NodeConfig) -> Iterator[str]:
    if (study := config.study) is None:
        return
    yield f"up to {study.max_runs} runs, which the lead starts and cancels without asking, also among some of the members"
    for name, parameter in study.parameters.items():
        yield f"the lead chooses {name}: {parameter}"
    if config.group.script_arguments:
        yield f"the script gets these arguments, and no others: {shlex.join(config.group.script_arguments)}"
    yield "all members and relays learn which runs this site is ready for, has finished, or has failed in"
    if config.privacy is not None:
        yield f"epsilon = {config.privacy.epsilon:g} covers all runs together, so more runs mean more noise in each"
    elif not config.only_relays:
        yield "each run sends what is listed below, and many runs can reveal more than one"


def _under(heading: str, texts: Iterable[str]) -> Iterator[tuple[str, str]]:
    return (("" if number else heading, text) for number, text in enumerate(texts))


def changed_settings(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """The settings of a run that are new, or gone."""
    old, new = _settings(before), _settings(after)
    return [
        *(f"+ {line}" for line in new if line not in old),
        *(f"- {line}" for line in old if line not in new),
    ]


def _settings(settings: Mapping[str, Any]) -> list[str]:
    values = flatten(settings)
    lines = [f"{key} = {json.dumps(value, default=str, ensure_ascii=False)}" for key, value in values.items()]
    return [*lines, *(f"[{key}]" for key, value in settings.items() if value == {})]


def _on_its_card(config: NodeConfig) -> Iterator[str]:
    if config.cards is None or not config.cards.fields:
        yield "none: with --cards, the members could see its progress, and how good the model is here"
        return
    for name in dict.fromkeys(config.cards.fields):
        least = f", if it has at least {config.cards.min_rows} {'test' if name == 'test' else 'validation'} examples"
        yield FIELDS[name] + (least if name in FIGURES else "")
    if "gain" in config.cards.fields and config.trains and not config.trains_baseline:
        yield "no comparison with training alone, unless its node is started with --baseline"
    if config.has_own_training and config.trains and {"scores", "curve", "gain"} & {*config.cards.fields}:
        yield "no validation metric, unless its script counts the examples: log(val_loss=..., num_rows=...)"


def _what_is_served(config: NodeConfig) -> Iterator[str]:
    if config.only_tests:
        return
    if config.cross_site:
        yield "its final weights, unrounded, also beyond its neighbours, unless it sets cross_site = false"
        yield "with these, its model's constants, such as class weights, unless they are local tensors"
    if (table := config.global_model) is None:
        sends_predictions = config.uses_task and config.task.exchanges_predictions
        if config.codistillation.shares_start and not sends_predictions:
            yield "its initial weights, unless it sets codistillation.shares_initial_weights = false"
        return
    if table.serves_checkpoints:
        yield "after a rollback, the whole global model, unless it sets global_model.serves_checkpoints = false"
        if table.density is not None:
            yield "with the same setting, the sum of all members' steps, for a member that joins or was long away"
    if table.initial_weights_from is not None:
        yield f"the initial weights of {named(table.initial_weights_from)}, as everybody's start"


def _what_leaves(config: NodeConfig) -> Iterator[str]:
    if config.only_tests:
        yield "no weights of its own: it trains nothing, and tests the models of the members with cross_site"
        return
    if config.uses_task and config.task.exchanges_predictions:
        yield "its predictions on the shared examples, and no weights"
        return
    if config.uses_task and not config.training.num_steps:
        yield "nothing but its parts of the sums below"
        return
    if (privacy := config.privacy) is not None:
        yield f"the weights that it trains, with differential privacy at epsilon = {privacy.epsilon:g}"
        yield "privacy.num_units, as its rough size"
        if config.uses_task and config.global_model is not None and is_exact(config.task, config.sums):
            yield "but only if all members have [privacy]: the others agree to nothing but sums, so the run would stop"
        return
    if config.uses_task and config.global_model is not None and is_exact(config.task, config.sums):
        yield "nothing but its parts of the sums below"
        return
    yield "the weights that it trains, which can reveal something of its data"
    if config.uses_task and config.task.measured_columns != ():
        yield "the mean, standard deviation and share of gaps of its numeric columns, unless task.scales has them"
        yield "hashes of the frequent categories in its other columns, unless task.categories lists them"
    if (global_model := config.global_model) is not None:
        examples = config.task.examples_name if config.uses_task else "examples"
        yield (
            f"its number of training {examples}, rounded"
            if global_model.weight is None
            else "global_model.weight"
        )
        if global_model.has_outer_optimizer:
            yield "how many tokens it has trained on, in all and in its last interval, and the steps of that interval"
            yield "a few coarse sums over its first updates, by which members notice equal batches and other token ids"
        elif global_model.uses_importance:
            yield "roughly how large its gradient for each weight is"
            if global_model.tells_batch_size:
                yield "the size of its batches, to a power of two, unless it sets global_model.tells_batch_size = false"
        if global_model.may_correct_label_shift and (not config.uses_task or config.task.may_count_classes):
            only = " if it is not in their sum below" if config.sums is not None and config.uses_task else ""
            yield f"roughly how frequent each class is{only}, unless it sets global_model.corrects_label_shift = false"
