"""Which settings are the run's, and which a site's own.

The run's settings come from somebody else, so they are confined to what is trained, and how. They never name code to run, a
path to read or write, a port to open or a device to use.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.assembly.config.tasks import TaskConfig
from p2pcodistill.core.config.strict import parse_model
from p2pcodistill.core.topology.build import files_of
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.global_model.config import RollbackConfig
from p2pcodistill.migrations.site_file import upgraded_settings

TABLES = ("task", "training", "codistillation", "global_model", "sums", "frames")
"""Those that the run's file may have."""
SUPPLIED = "supplied_by_each_site"
"""The key that lists the keys of `[task]` for which each site needs its own copy of a file, such as `pretrained`."""
_OF_THE_RUN = ("run", "topology", "last_day", "cross_site", "study", SUPPLIED, *TABLES)
_OF_THE_LIST = ("peers", "members", "relays", "former_keys")
_FILES_OF_THE_MODEL = ("pretrained", "architecture", "vocabulary", "tokenizer", "chat_template")
"""Keys of `[task]` that decide the model, and may name a file or folder."""
_OWN = {
    "training": {
        *("batch_size", "gradient_accumulation_steps", "precision"),
        *("evaluation_interval_steps", "report_interval_steps"),
        *("checkpoint_interval_steps", "kept_checkpoint_interval_steps"),
    },
    "codistillation": {
        *("teacher_precision", "gate_margin", "local", "shares_initial_weights"),
        *("wait_s", "final_average_wait_s", "min_exchanges"),
    },
    "global_model": {
        "weight",
        "wait_s",
        "corrects_label_shift",
        "tells_batch_size",
        "own_model_share",
        "max_checkpoints_gb",
        "guards_spikes",
        "serves_checkpoints",
    },
    "sums": {
        *("min_rows", "min_rows_per_feature", "min_members", "allows_pair"),
        *("thresholds", "tells_precision", "may_change"),
    },
    "frames": {"device"},
}
"""What a site may set whatever the run's file says: it depends on its machine, or on what it is willing to tell."""
_CONSENT = (("global_model", "shares_initial_weights"), ("codistillation", "shares_initial_weights"))
"""Nobody can give it for another site."""
_ROWS = ("shards", "num_shards")
"""Keys of `[task]` that choose among a site's rows. With them, some could be made shared examples."""
_SEEDS = ("seed", "initialisation_seed")
_HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_COMMIT = re.compile("[0-9a-f]{40}")
_WORD = re.compile(r"\w*")


def check_settings(settings: Mapping[str, Any], *, source: str) -> NodeConfig:
    """The configuration of a site that has nothing but the run's `settings`. Raises ConfigError, which names `source`, if
    they are not valid, or hold anything that only a site may decide."""
    for key in settings:
        if key not in _OF_THE_RUN:
            raise ConfigError(f"{source}: a run's file may not set {key!r}, only {', '.join(_OF_THE_RUN)}")
    table = _table_of(settings) | {"name": "site"}
    supplied, task = settings.get(SUPPLIED, []), settings.get("task", {})
    if not isinstance(supplied, list) or any(key not in _FILES_OF_THE_MODEL for key in supplied):
        raise ConfigError(f"{source}: {SUPPLIED} may only list {', '.join(_FILES_OF_THE_MODEL)}")
    if supplied and isinstance(task, dict):
        table["task"] = dict.fromkeys(supplied, "file") | task
    config = parse_model(NodeConfig, table, source=source)
    if "run" not in settings:
        raise ConfigError(f"{source}: the key 'run' is missing")
    for name, key in (*_CONSENT, *(("global_model", key) for key in RollbackConfig.model_fields)):
        if key in settings.get(name, {}):
            raise ConfigError(f"{source}: a run's file may not set {name}.{key}: remove it")
    if "study" in settings and "task" in settings:
        raise ConfigError(f"{source}: a study is for the sites' own scripts: remove the task, or the study")
    if files_of(config.topology):
        raise ConfigError(
            f"{source}: topology names a file, which a run's file may not: use a name such as ring"
        )
    if not config.task.is_built_in:
        raise ConfigError(
            f"{source}: its task would run code, which a run's file may not: use a built-in task"
        )
    if paths := [key for key in task if _may_be_path(key, getattr(config.task, key))]:
        raise ConfigError(
            f"{source}: task.{paths[0]} names a path, which a run's file may not: each site sets that in its own file"
        )
    if chosen := [key for key in _ROWS if key in task]:
        raise ConfigError(
            f"{source}: task.{chosen[0]} chooses among a site's rows, which a run's file may not"
        )
    for key, value in task.get("architecture_options", {}).items():
        if not all(_WORD.fullmatch(leaf) for leaf in _leaves(value) if isinstance(leaf, str)):
            raise ConfigError(
                f"{source}: task.architecture_options.{key} may only hold numbers and plain words"
            )
    return config


def _table_of(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in upgraded_settings(settings).items() if key != SUPPLIED}


def _may_be_path(key: str, value: object) -> bool:
    if isinstance(value, str):
        is_name = _HUB_NAME.fullmatch(value) is not None and not value.endswith(".json")
        if key == "revision" and ".." in value:  # the hub's library makes a path of it
            return True
        return Path(value).is_absolute() or (key in _FILES_OF_THE_MODEL and not is_name)
    return any(isinstance(leaf, Path) for leaf in _leaves(value))


def _leaves(value: Any) -> Iterator[object]:
    if hasattr(value, "model_dump"):
        value = value.model_dump()
    if isinstance(value, dict | list | tuple):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _leaves(inner)
    else:
        yield value


def split_settings(table: Mapping[str, Any], task: TaskConfig) -> tuple[dict[str, Any], dict[str, Any]]:
    """The run's settings and the lead's own, of a whole site's `table`, whose `task` is parsed. Paths start from here."""
    settings = {key: value for key, value in table.items() if key in _OF_THE_RUN}
    own = {key: value for key, value in table.items() if key not in _OF_THE_RUN}
    for name, key in (("global_model", "weight"), *_CONSENT, ("frames", "device")):
        if key in settings.get(name, {}):
            settings[name] = dict(settings[name])
            own.setdefault(name, {})[key] = settings[name].pop(key)
    if "task" in settings:
        located, shared = task.located_in(Path()), dict(settings["task"])
        paths = [key for key in shared if _may_be_path(key, getattr(located, key))]
        own["task"] = {key: shared.pop(key) for key in (*paths, *_ROWS, "format") if key in shared}
        if "shared" in paths:
            shared["shared"] = dict(own["task"]["shared"])
            own["task"]["shared"] = {"data": shared["shared"].pop("data")}
        settings["task"] = shared
        if supplied := [key for key in paths if key in _FILES_OF_THE_MODEL]:
            settings[SUPPLIED] = supplied
    return settings, own


def merge_settings(
    settings: Mapping[str, Any], own: Mapping[str, Any], *, base_folder: Path, source: str, run_source: str
) -> dict[str, Any]:
    """The whole table of a site: the run's `settings`, and its `own` file, in `base_folder`. Raises ConfigError."""
    task = check_settings(settings, source=run_source).task
    merged = _table_of(settings)
    for name, value in own.items():
        if name in _OF_THE_LIST:
            raise ConfigError(f"{source}: the lead's list says who the members are: remove {name}")
        if name in TABLES and isinstance(value, dict):
            for key in value:
                if not _is_open(settings, task, name, key) and value[key] != settings.get(name, {}).get(key):
                    raise _not_own(f"{name}.{key}", source, run_source)
            if (
                name == "sums" and "min_members" in value
            ):  # a site's own minimum has no exception of the lead's
                value = {"allows_pair": False} | value
            if value or name in settings:
                merged[name] = _overlaid(merged.get(name, {}), value)
        elif name in ("run", "topology", "study") and value != settings.get(name):
            raise _not_own(name, source, run_source)
        elif name == "last_day" and str(value) > str(settings.get(name, value)):
            raise ConfigError(
                f"{source}: last_day may only be earlier than in {run_source}, which has {settings[name]}"
            )
        else:
            merged[name] = value
    own_task = own["task"] if isinstance(own.get("task"), dict) else {}
    if own.get("only_relays") is True:
        return {key: value for key, value in merged.items() if key != "task"}
    for key in settings.get(SUPPLIED, ()):
        if key not in own_task:
            raise ConfigError(
                f"{source}: each site needs its own copy for task.{key}: get it from the lead, and set that"
            )
    for key in ("pretrained", "tokenizer"):
        name = settings.get("task", {}).get(key)
        if (
            name is not None
            and key not in own_task
            and ((base_folder / name).exists() or Path(name).exists())
        ):
            raise ConfigError(
                f"{run_source} names the model {name!r} on the hub, but here that is also a path, which a run's file may "
                f"not choose: move it away, or set task.{key} at this site if it is a copy of that model"
            )
    name = settings.get("task", {}).get("pretrained")
    other = own_task.get("pretrained", name)
    is_other_on_hub = isinstance(other, str) and other != name and not (base_folder / other).is_dir()
    if (
        is_other_on_hub
        and task.exchanges_predictions
        and _COMMIT.fullmatch(merged["task"].get("revision", ""))
    ):
        del merged["task"]["revision"]  # models may differ then, and the commit is one of the lead's
    return merged


def _is_open(settings: Mapping[str, Any], task: TaskConfig, table: str, key: str) -> bool:
    """Whether a site may set this key. A key that no task has is left to the parser, which names the nearest one."""
    if table == "task":
        is_named = key in settings.get(table, {}) or key in settings.get(SUPPLIED, ())
        if key == "shared" or (key in _FILES_OF_THE_MODEL and key not in task.local_keys):
            return is_named  # the site only says where its own copy is
        return key in task.not_of_the_model or key not in type(task).model_fields
    if table in ("global_model", "sums") and table not in settings:
        return False
    if table == "global_model" and key in RollbackConfig.model_fields:
        return False
    return key in _OWN[table] or (key not in settings.get(table, {}) and key not in _SEEDS)


def _overlaid(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(below)
    for key, value in above.items():
        is_table = isinstance(value, dict) and isinstance(merged.get(key), dict)
        merged[key] = _overlaid(merged[key], value) if is_table else value
    return merged


def _not_own(key: str, source: str, run_source: str) -> ConfigError:
    return ConfigError(
        f"{source}: {key} has to be the same at all sites, so {run_source} decides it: remove it here, or ask the lead to "
        "change it there"
    )
