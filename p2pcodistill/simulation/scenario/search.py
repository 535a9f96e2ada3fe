"""The grid of a search: which keys are tried with which values, and the arms that result. Pure functions."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, TypeAlias

from pydantic import Field

from p2pcodistill.core.config.strict import NonNegativeInt, StrictModel, parse_model
from p2pcodistill.errors import ConfigError
from p2pcodistill.simulation.scenario.arms import ArmConfig, Label

MAX_TRIALS = 1000
_SECTIONS = ("training", "task", "codistillation", "global_model")
_ARM_KEYS = ("outer_learning_rate", "outer_momentum")

Settings: TypeAlias = dict[str, Any]
"""{"section.key": value}, or {"key": value} for a key of the arm itself."""


class GridConfig(StrictModel):
    """A key to search, and the values to try."""

    key: str
    """The key to search: one of `[training]`, `[task]`, `[codistillation]` or an arm's `global_model`, such as
    `training.learning_rate`; DiLoCo's `outer_learning_rate` or `outer_momentum`; or a script's argument, such as `--lr` or
    Hydra's `lr=`."""
    values: Annotated[tuple[Any, ...], Field(min_length=1)]
    """The values to try."""
    arms: tuple[Label, ...] = ()
    """The arms to search it for; empty: all arms that have this key."""


class SearchConfig(StrictModel):
    """Before the scenario runs, each arm is tried with every combination of the values, and keeps the best."""

    grid: Annotated[tuple[GridConfig, ...], Field(min_length=1)]
    """The keys to search, in one table `[[search.grid]]` each."""
    seeds: Annotated[tuple[NonNegativeInt, ...], Field(min_length=1)] = (1_000_000,)
    """Seeds for comparing the combinations, different from the scenario's."""
    on_other_half: bool = False
    """Compare them on the half of the held-out data that `task.held_out_half` leaves out; false: on what is reported."""

    def check(self, arms: Sequence[ArmConfig], seeds: Sequence[int]) -> None:
        """Raise ConfigError unless the search fits the scenario's arms and seeds."""
        for seed in self.seeds:
            if seed in seeds:
                raise ConfigError(f"search.seeds: {seed} is also one of the scenario's seeds: choose another")
            if self.seeds.count(seed) > 1:
                raise ConfigError(f"search.seeds has {seed} twice: list it once")
        names = [arm.name for arm in arms]
        for searched in self.grid:
            section, _, name = searched.key.partition(".")
            is_known = searched.key in _ARM_KEYS or (section in _SECTIONS and name)
            if not (is_known or _is_argument(searched.key)):
                raise ConfigError(
                    f"search.grid: {searched.key!r} cannot be searched: choose a key of {', '.join(_SECTIONS)}, such as "
                    f"training.learning_rate, one of {', '.join(_ARM_KEYS)}, or a script's argument, such as --lr"
                )
            for arm in searched.arms:
                if arm not in names:
                    raise ConfigError(f"search.grid: {arm!r} is not one of the arms {', '.join(names)}")
                if not _applies(searched, arms[names.index(arm)]):
                    raise ConfigError(f"search.grid: the arm {arm!r} has no {searched.key}")
            if not any(_applies(searched, arm) for arm in arms):
                raise ConfigError(f"search.grid: none of the arms has {searched.key}: remove it")
            if searched.key == "training.num_steps":
                raise ConfigError(
                    "search.grid: training.num_steps cannot be searched, since more steps cost more: remove it"
                )
        for each in arms:
            keys = [searched.key for searched in self.of_arm(each)]
            for key in keys:
                if keys.count(key) > 1:
                    raise ConfigError(
                        f"search.grid has {key} twice for the arm {each.name!r}: list all its values in one table"
                    )
        num_trials = sum(len(combinations(self, arm)) for arm in arms)
        if num_trials > MAX_TRIALS:
            raise ConfigError(
                f"search.grid makes {num_trials} trials, more than {MAX_TRIALS}: list fewer values"
            )

    def of_arm(self, arm: ArmConfig) -> list[GridConfig]:
        """The keys to search for `arm`."""
        return [one for one in self.grid if _applies(one, arm) and (not one.arms or arm.name in one.arms)]


def _is_argument(key: str) -> bool:
    return key.startswith("--") or key.endswith("=")


def _applies(searched: GridConfig, arm: ArmConfig) -> bool:
    """Whether arms of this kind have the key."""
    section = searched.key.partition(".")[0]
    if section == "global_model":
        return arm.global_model is not None
    return _is_argument(searched.key) or section in ("training", "task") or section in arm.of_kind.keys


def combinations(search: SearchConfig, arm: ArmConfig) -> list[Settings]:
    """The settings to try for `arm`: every combination of the values of its keys."""
    searched = search.of_arm(arm)
    if not searched:
        return []
    keys = [one.key for one in searched]
    return [
        dict(zip(keys, values, strict=True)) for values in itertools.product(*(o.values for o in searched))
    ]


def with_settings(arm: ArmConfig, settings: Mapping[str, Any]) -> ArmConfig:
    """`arm` with these keys overridden. Raises ConfigError for keys that it cannot have."""
    table = arm.model_dump(mode="json", exclude_unset=True)
    for key, value in settings.items():
        if _is_argument(key):
            table["script_arguments"] = [
                *table.get("script_arguments", ()),
                f"{key.removesuffix('=')}={value}",
            ]
            continue
        section, _, name = key.partition(".")
        table[section] = table.get(section, {}) | {name: value} if name else value
    return parse_model(ArmConfig, table, source=f"the arm {arm.name!r}")


def trial_arms(
    search: SearchConfig, arms: Sequence[ArmConfig]
) -> dict[str, tuple[ArmConfig, Settings, ArmConfig]]:
    """All trials by name: the arm to run, its settings, and the arm that these are meant for."""
    trials = {}
    for position, arm in enumerate(arms):
        for index, settings in enumerate(combinations(search, arm)):
            name = f"{position}.{index}-{arm.name[:30]}"
            tried = with_settings(arm, settings).model_copy(update={"name": name})
            trials[name] = tried, settings, arm
    return trials
