"""The files of a new run: the run's file and the lead's own; or, without a lead, one for each site, to be filled in."""

from __future__ import annotations

import argparse
import os
import shlex
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tomli_w

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.script import ignored_in_words
from p2pcodistill.cli.output import tell
from p2pcodistill.cli.parsing import SUGGESTED_WAIT_S, global_model_flag, with_way
from p2pcodistill.consortium.commands.accept import (
    OWN_FLAGS,
    agreement_with,
    check_new_site,
    flag_of,
    own_table,
)
from p2pcodistill.consortium.commands.signed_commit import commit_to_sign
from p2pcodistill.consortium.last_day import require_not_over
from p2pcodistill.consortium.members import MemberList, fingerprint, short_digest
from p2pcodistill.consortium.run_file import SUFFIX, RunFile
from p2pcodistill.consortium.settings import check_settings, split_settings
from p2pcodistill.consortium.site_file import write_site_file
from p2pcodistill.consortium.study.config import read_choice, read_value
from p2pcodistill.core.config.site import identity_file_of
from p2pcodistill.core.config.strict import override, parse_model
from p2pcodistill.core.identity import Identity, check_site_name, is_site_name
from p2pcodistill.core.topology.build import default_members
from p2pcodistill.core.topology.named import DEFAULT_TOPOLOGY
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.terms import among_whom
from p2pcodistill.training.config import TASKS
from p2pcodistill.training.config.sums import fits_exactly, is_of_use, is_regression
from p2pcodistill.training.config.table import TableConfig

_HEAD = """\
# The site "{name}" of the run "{run}". In the folder of this file:
#   p2pcodistill keygen {name}                    once; send the public identity that it prints to the other sites
#   p2pcodistill node {file} --check-peers   reads some of your data, tries the links, and lists what to fix
#   p2pcodistill node {file}                 trains; Ctrl-C stops, the same command resumes
# Every key and its default: docs/reference/configuration.md
name = "{name}"
run = "{run}"                   # the same at all sites
listen = "tcp://0.0.0.0:5600"   # open this port for the peers; one side of each link is enough
"""
_TOPOLOGY = """\
topology = "{topology}"               # who teaches whom, the same at all sites
"""
_PEER = """
[[peers]]
name = "{name}"
address = "tcp://{name}.example:5600"   # leave out if {name} cannot be reached: it then dials this site
public_identity = "PASTE HERE"     # what 'p2pcodistill keygen {name}' prints at that site
"""
KINDS = {
    "classifier": """
[task]
name = "text-classification"
pretrained = "distilbert/distilbert-base-uncased"   # the same at all sites; or a folder with a copy
data = ["notes.csv"]                # stays at this site; in UTF-8; also .tsv, .jsonl, .parquet
text_column = "text"
label_column = "label"
classes = ["negative", "positive"]  # as in the table, in quotes (["0", "1"]); in the same order at all sites

[global_model]                      # all sites end with the same model; remove it at all sites to keep one each
tells_batch_size = true             # consent to tell it roughly, so that sites with unlike batches are warned

[sums]                              # consent to masked sums, which give the classifier a good start, and the run its length
""",
    "language-model": """
[task]
pretrained = "distilbert/distilgpt2"   # the same at all sites; or a folder with a copy
data = ["letters/"]                 # stays at this site: text files, or tables with a text_column

[global_model]                      # all sites end with the same model; remove it at all sites to keep one each
tells_batch_size = true             # consent to tell it roughly, so that sites with unlike batches are warned

[sums]                              # consent to masked sums, which give the run its length
""",
    "pretraining": """
[task]
model = "hugging-face"              # from scratch; all but `data` is the same at all sites
architecture = "llama"              # or the path of a config.json
architecture_options = { num_hidden_layers = 8, hidden_size = 512, intermediate_size = 1536, num_attention_heads = 8 }
tokenizer = "openai-community/gpt2" # or a folder with a copy; for token ids, the tokenizer that wrote them
window_tokens = 512
data = ["shards/"]                  # stays at this site: token ids (.bin, .npy, Parquet), or text such as .jsonl.zst

[training]
batch_size = 16                     # per rank; sites may differ in it
learning_rate = 1e-3
learning_rate_schedule = "wsd"
warmup_steps = 100

[global_model]
outer_optimizer = "orthogonal"
num_tokens = 1_000_000_000          # for all sites together
serves_checkpoints = true           # consent to send the whole model to members that lack it after a rollback
""",
    "script": """
[group]
script = "train.py"                 # yours, with p2pcodistill.join: docs/how-to/training-loop.md, 'p2pcodistill examples'
num_ranks = 1                       # for GPUs: their number, and device = "cuda"
""",
}
_AVERAGING = f"""
[codistillation]
averaging_share = "auto"            # also average with the neighbours' weights
wait_s = {SUGGESTED_WAIT_S}                        # keep pace with them; they learn this site's number of steps
"""
_MIN_MEMBERS = 3
_MEMBERS_OF_A_SUM = """\
min_members = {count}                     # in a sum of only two, each learns the other's part by subtracting its own
"""

_OF_PRETRAINING = {"outer_optimizer": "orthogonal"}
_WITH_A_LEAD = (
    "task",
    "classes",
    "steps",
    "topology",
    "last_day",
    "global_model",
    "outer_optimizer",
    "no_global_model",
    "address",
    "parameter",
    "max_runs",
    *OWN_FLAGS,
)


def new(options: argparse.Namespace) -> None:
    """The command."""
    if options.name is not None:
        if options.sites or options.kind:
            raise ConfigError(
                "with --lead, each site names itself and --task says what to train: leave out --sites and --kind"
            )
        _write_run(options)
        return
    if given := [flag_of(key) for key in _WITH_A_LEAD if getattr(options, key)]:
        raise ConfigError(f"{given[0]} is for a run with a lead: add --lead NAME, with the name of this site")
    names, kind = options.sites or ["north", "south"], options.kind or "classifier"
    for file in write_sites(options.folder, names, kind, averages=options.average):
        print(file)
    if "[sums]" in KINDS[kind] and not options.average:
        tell(f"Sums are made {among_whom(SumsConfig(min_members=min(len(names), _MIN_MEMBERS)))}.")
    tell("Give each site its file. It says what to fill in, and what to type next.")


def _write_run(options: argparse.Namespace) -> None:
    """Write the run's file, and the lead's own file and key. Nothing is written unless all is in order."""
    folder: Path = options.folder
    source = "the command line"
    table = _whole_table(options, _run_of(folder))
    run = str(table["run"])  # which `--set` may have named
    run_path, path = folder / (run + SUFFIX), folder / f"{check_site_name(options.name)}.toml"
    if existing := [file for file in (run_path, path) if file.exists()]:
        raise ConfigError(f"{existing[0]} exists already: give another folder, or remove the file")
    told = table.pop("consortium", {})
    keeps_own_models = options.no_global_model or options.average
    if _is_pretraining(table) and not keeps_own_models:
        table["global_model"] = _OF_PRETRAINING | table.get("global_model", {})
    # Keys of a table, such as `penalty`, may need the sums that are only added below.
    is_table = isinstance(table.get("task"), dict) and table["task"].get("name") == "table"
    config = parse_model(NodeConfig, ({"sums": {}} if is_table else {}) | table, source=source)
    require_not_over(config)
    if isinstance(config.task, TableConfig) and config.task.penalty == 0:
        table["task"].setdefault("complete_cases", True)  # a fit for a paper is compared with that of R
    is_suited = "task" in table and config.task.starts_alike and not config.task.exchanges_predictions
    if is_suited and not keeps_own_models:
        table.setdefault("global_model", {})
        if is_of_use(config.task):
            table.setdefault("sums", {})
    if "sums" in table and "min_members" not in table["sums"]:
        table["sums"] = {"min_members": _MIN_MEMBERS, "allows_pair": True} | table["sums"]
    if "sums" in table and is_regression(config.task):
        table["sums"].setdefault("thresholds", "terms")  # `accept` says what that leaves open
        table["sums"].setdefault("tells_precision", True)
    default_members(config.topology)  # which refuses a name that no topology has
    settings, own = split_settings(table, config.task)
    settings = tomllib.loads(tomli_w.dumps(settings))
    if hides_unlike_batches(check_settings(settings, source=source)):
        settings["global_model"]["tells_batch_size"] = True  # `accept` shows it, and each site can decline
    if config.global_model is not None and config.global_model.has_outer_optimizer:
        settings["global_model"].setdefault("serves_checkpoints", True)  # likewise
    if (commit := commit_to_sign(settings)) is not None:
        settings["task"]["revision"] = commit
    key_path = identity_file_of(config, folder)
    identity = Identity.load(key_path) if key_path.exists() else Identity.generate()
    lead = {
        "name": config.name,
        "public_identity": str(identity.public),
        "only_relays": config.only_relays,
        "only_tests": config.only_tests,
    }
    entries = {"settings": short_digest(settings), "members": [lead | {"address": told.get("address")}]}
    run_file = RunFile.sign(settings, parse_model(MemberList, entries, source=source), 1, identity)
    own["consortium"] = agreement_with(run_file) | told
    check_new_site(own, run_file, Path(), source=source, run_source="the run's file")
    folder.mkdir(parents=True, exist_ok=True)
    if not key_path.exists():
        identity.save(key_path)
    write_site_file(path, _seen_from(folder, own, config), run=run, follows=config.study is not None)
    run_file.write(run_path)
    print(run_path)
    tell(
        f"Wrote the run's file, and also {path} and the secret key {os.path.relpath(key_path)}, which stay on this machine."
    )
    if config.cards is not None and "script" in config.cards.fields:
        tell("The members see a digest of your script (cards.fields), and are told if theirs differs.")
    if ignored := ignored_in_words(config):
        tell(f"Warning: {ignored}.")
    if "sums" in settings:
        tell(f"Sums are made {among_whom(parse_model(SumsConfig, settings['sums'], source=source))}.")
    tell(
        f"Send the run's file to the other sites. They can check that the key of {config.name} is "
        f"{fingerprint(identity.public)}."
    )
    tell(f"Each sends back one line: p2pcodistill admit {shlex.quote(str(path))} LINE")


def _is_pretraining(table: dict[str, Any]) -> bool:
    """Whether a site's `table` trains a language model from scratch. It cannot be parsed yet, since keys such as
    `global_model.num_tokens` need the outer optimizer."""
    task = table.get("task")
    is_new = isinstance(task, dict) and task.get("name") == "language-model" and "pretrained" not in task
    return is_new and isinstance(table.get("global_model", {}), dict)


def _whole_table(options: argparse.Namespace, run: str) -> dict[str, Any]:
    """What the flags say of the run and of the lead's site."""
    table: dict[str, Any] = {"run": run, "topology": options.topology or DEFAULT_TOPOLOGY} | own_table(
        options
    )
    given = {"name": options.task, "classes": options.classes}
    if task := {key: value for key, value in given.items() if value} | table.get("task", {}):
        table["task"] = task
    if options.script and not options.cards:  # by which the members notice that theirs is outdated
        table["cards"] = {"fields": ["script"]}
    if options.steps is not None:
        table["training"] = {"num_steps": options.steps}
        table |= {} if options.steps else {"sums": {}}
    if options.last_day is not None:
        table["last_day"] = options.last_day
    if options.parameter or options.max_runs is not None:
        table["study"] = _study_of(options.parameter, options.max_runs)
    if options.no_global_model and (flag := global_model_flag(options)):
        raise ConfigError(f"{flag} and --no-global-model exclude each other: leave one out")
    if options.average:
        table = override(table, [f"codistillation.wait_s={SUGGESTED_WAIT_S}"])
    table = with_way(table, options)
    has_code = any(
        isinstance(table.get(name), dict) and key in table[name]
        for name, key in (("group", "script"), ("group", "module"), ("job", "listen"))
    )
    if has_code and "task" in table:
        raise ConfigError(
            "a script builds the model and reads the data itself: leave out --task, --data and the like"
        )
    task = table.get("task", {})
    if isinstance(task, dict) and "name" not in task and (task or not (has_code or options.only_relays)):
        names = ", ".join(name for name, model in TASKS.items() if model.is_built_in)
        raise ConfigError(
            f"say what the sites train: --task with one of {names}; or --script, for code of their own"
        )
    return table


def _study_of(declarations: Sequence[str], max_runs: int | None) -> dict[str, Any]:
    """The table `[study]` for these values of `--parameter` and `--max-runs`."""
    if max_runs is None:
        raise ConfigError(
            "the sites of a study agree to a largest number of runs: add --max-runs, such as 20"
        )
    parameters: dict[str, Any] = {}
    for declaration in declarations:
        name, _, text = declaration.partition("=")
        values = [*map(read_value, text.split(".." if ".." in text else ","))]
        is_range = len(values) == 2 and "..." not in text and not any(isinstance(one, str) for one in values)
        is_lone_word = len(values) == 1 and isinstance(values[0], str)  # such as 0-4
        if name in parameters or "" in values or is_lone_word or (".." in text and not is_range):
            raise ConfigError(
                f"--parameter {declaration[:70]!r}: declare each once, as fold=0..4, rate=0.0001..0.1 or optimizer=adam,sgd"
            )
        choices = [*map(read_choice, text.split(","))]
        parameters[name] = {"min": values[0], "max": values[1]} if ".." in text else {"choices": choices}
    return {"max_runs": max_runs, "parameters": parameters}


def _seen_from(folder: Path, own: dict[str, Any], config: NodeConfig) -> dict[str, Any]:
    """The lead's `own` settings for a file in `folder`: the paths in flags start from the current one."""

    def moved(given: Any, located: Any) -> Any:
        if isinstance(given, dict):
            return {key: moved(value, located[key]) for key, value in given.items()}
        if isinstance(given, list):
            return [moved(*pair) for pair in zip(given, located, strict=True)]
        is_relative = isinstance(given, str) and Path(located).is_absolute() and not Path(given).is_absolute()
        return os.path.relpath(located, folder.resolve()) if is_relative else located

    own = own | {"task": moved(own.get("task", {}), config.task.located_in(Path()).model_dump(mode="json"))}
    if (script := config.group.script) is not None:
        own["group"] = own["group"] | {"script": moved(str(script), str(script.absolute()))}
    if shared := [path.expanduser() for path in config.group.shared_folders]:
        own["group"] = own["group"] | {
            "shared_folders": [moved(str(one), str(one.absolute())) for one in shared]
        }
    return own


def _run_of(folder: Path) -> str:
    run = folder.resolve().name
    if not is_site_name(run):
        raise ConfigError(
            f"{run!r} would be the name of the run: name the folder with letters, digits, '-', '_' and '.'"
        )
    return run


def write_sites(folder: Path, names: Sequence[str], kind: str, *, averages: bool = False) -> list[Path]:
    """Write a file for each site into `folder`, and return their paths. Raises ConfigError instead of replacing a file."""
    if len(names) < 2 or len(set(names)) < len(names):
        raise ConfigError("--sites needs two or more different names, such as --sites north south west")
    files = {folder / f"{check_site_name(name)}.toml": name for name in names}
    run = _run_of(folder)
    if existing := [str(file) for file in files if file.exists()]:
        raise ConfigError(f"{existing[0]} exists already: give another folder, or remove the file")
    folder.mkdir(parents=True, exist_ok=True)
    for file, name in files.items():
        text = _HEAD.format(name=name, run=run, file=file.name)
        if len(names) > 2:
            text += _TOPOLOGY.format(topology="ring")
        text += "".join(_PEER.format(name=peer) for peer in names if peer != name)
        text += KINDS[kind].partition("\n[global_model]")[0] + _AVERAGING if averages else KINDS[kind]
        if "[sums]" in text:
            text += _MEMBERS_OF_A_SUM.format(count=min(len(names), _MIN_MEMBERS))
        file.write_text(text, encoding="utf-8")
    return list(files)


def hides_unlike_batches(config: NodeConfig) -> bool:
    """Whether the site's share goes by its importance, while its file leaves open whether it tells the size of its batches.

    With an outer optimizer, shares go by tokens. A private site tells nothing of its batches."""
    table = config.global_model
    if table is None or "tells_batch_size" in table.model_fields_set or config.privacy or not config.trains:
        return False
    makes_steps = not config.uses_task or (config.training.num_steps > 0 and not fits_exactly(config))
    return makes_steps and table.tells_importance
