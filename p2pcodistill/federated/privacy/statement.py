"""What a site with `[privacy]` sends, and what is guaranteed of it, in words that a data protection officer can file."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.cards.config import FIELDS
from p2pcodistill.core.words import run_named
from p2pcodistill.errors import ConfigError
from p2pcodistill.federated.privacy.accounting import epsilon_of_change
from p2pcodistill.federated.privacy.config import ROW, PrivacyPlan
from p2pcodistill.federated.privacy.events import PrivacySpent
from p2pcodistill.federated.privacy.ledger import Balance

_FALSE_ALARMS = 0.01
_ROWS = {
    "images": "A row is one picture with its labels.",
    "token-classification": "A row is one row of a table or one sentence of a CoNLL file, however long it is.",
    "chat": "A row is one chat with all its messages.",
}


def max_found_share(plan: PrivacyPlan) -> float:
    """The most members that any test for membership finds if it wrongly flags 1% of others (Kairouz et al. 2015)."""
    growth = math.exp(plan.epsilon)
    return min(growth * _FALSE_ALARMS + plan.delta, 1 - (1 - _FALSE_ALARMS - plan.delta) / growth)


def describe(
    config: NodeConfig,
    own: Balance,
    runs: Sequence[Balance],
    logged: Sequence[tuple[str, PrivacySpent]] = (),
) -> Iterator[tuple[str, list[str]]]:
    """The statement's headings, each with its paragraphs. `runs` are the ledgers of all runs of the site, and `logged` is
    what the folders of its other runs show."""
    plan = own.header.plan
    yield "What leaves this site", [*_what_leaves(config, plan)]
    yield "The guarantee", [*_guarantee(config, own)]
    yield "What is spent", [*_spent(own, runs, logged)]
    yield "What is not covered", [*_not_covered(config, plan)]


def _unit(column: str | None) -> str:
    return "one row" if column is None else f"all rows with one value of {column!r}"


def _what_leaves(config: NodeConfig, plan: PrivacyPlan) -> Iterator[str]:
    names = ", ".join(peer.name for peer in config.peers) or "none so far"
    later = ", and to any whom the lead admits later" if config.consortium is not None else ""
    yield (
        f"In {run_named(config.run)}, {config.name} sends changes to the weights of a model to the other members "
        f"({names}){later}. It sends no records, and no statistics or results that were measured on them."
    )
    yield (
        f"It also sends what counts as public: its name and address, counts of steps, its rough size "
        f"(num_units = {plan.num_units}), samples of the initial weights, and settings of the model, such as the names "
        "of classes, or the names and given scales of columns."
    )
    if config.global_model is not None and (weight := config.global_model.weight) != plan.num_units:
        yield f"In place of that size, it sends global_model.weight = {weight:.15g}, which counts as public too."
    if config.cards is not None and config.cards.fields:
        yield f"Its card tells all members {'; '.join(FIELDS[name] for name in config.cards.fields)}."


def _guarantee(config: NodeConfig, balance: Balance) -> Iterator[str]:
    plan = balance.header.plan
    yield (
        f"The contents of all that it sends in this run, and the global model that it saves, are differentially private "
        f"with epsilon = {plan.epsilon:g} and delta = {plan.delta:g}: adding or removing {_unit(plan.unit_column)} makes no "
        f"outcome more than {math.exp(plan.epsilon):,.1f} times as likely, plus delta. This holds even if all recipients "
        "cooperate and know all other records, and however often training is restarted."
    )
    if config.study is not None:
        yield (
            f"This run is a study: the guarantee is for up to {config.study.max_runs} trainings of "
            f"{config.training.num_steps} steps together, whichever parameters the lead chooses."
        )
    yield _of_a_change(balance)
    if config.uses_task and config.task.name in _ROWS:
        yield _ROWS[config.task.name]
    if (found := math.ceil(100 * max_found_share(plan))) < 100:
        yield (
            "A test for whether somebody's records were used that wrongly flags 1 in 100 people finds at most "
            f"{found} in 100 of those whose records were used."
        )
    else:
        yield (
            "An epsilon this large does not by itself rule out a reliable test for whether somebody's records were used. "
            "With epsilon = 3, a test that wrongly flags 1 in 100 people would find at most 21 in 100."
        )
    yield (
        f"Method: DP-SGD with Poisson sampling at a rate of {plan.sampling_rate:.4g}, gradients clipped to "
        f"{plan.clip_norm:g}, and Gaussian noise of {balance.header.noise_multiplier:.4g} times that, from the operating "
        "system's generator. Epsilon is an upper bound from the PRV accountant of Opacus."
    )


def _of_a_change(balance: Balance) -> str:
    plan = balance.header.plan
    change = (
        f"Changing {_unit(plan.unit_column)} to any other content is a larger step than adding or removing"
    )
    try:
        epsilon = math.ceil(10 * epsilon_of_change(plan, balance.header.noise_multiplier)) / 10
    except ConfigError:
        # Its grid is larger than that for the plan, whose guarantee then has to be applied twice.
        delta = min(1.0, (1 + math.exp(plan.epsilon)) * plan.delta)
        return f"{change}. For that, epsilon = {2 * plan.epsilon:g} and delta = {delta:.2g}."
    return (
        f"{change}. For that, epsilon = {epsilon:g}, with the same delta. This is the figure that applies if somebody is "
        "known to be in the data, and only what their records say is secret."
    )


def _spent(
    own: Balance, runs: Sequence[Balance], logged: Sequence[tuple[str, PrivacySpent]]
) -> Iterator[str]:
    for each in runs:
        plan = each.header.plan
        yield (
            f"Run {each.run}: {each.num_charged} of {plan.num_steps} steps, with epsilon = {plan.epsilon:g} and "
            f"delta = {plan.delta:g} for {_unit(plan.unit_column)}."
        )
    counted = [(each.run, each.spent) for each in runs if each.num_charged or each.run == own.run]
    for run, spent in logged:
        if not any(each.run == run and each.accounts_for(spent) for each in runs):
            yield (
                f"Run {run}, as its run folder shows: at least {spent.num_charged} of {spent.num_steps} steps, with "
                f"epsilon = {spent.epsilon:g} and delta = {spent.delta:g} for "
                f"{_unit(None if spent.unit == ROW else spent.unit)}. Its ledger is not here, or is an older copy."
            )
            if (run, spent.epsilon, spent.delta) not in [
                (name, each.epsilon, each.delta) for name, each in counted
            ]:
                counted.append((run, spent))
    plans = [spent for _, spent in counted]
    if len({plan.unit for plan in plans}) > 1:
        yield "These runs protect different units, so their sum holds for no more than what all of them protect."
    yield (
        f"This run and those above that have begun add up to epsilon = {sum(plan.epsilon for plan in plans):g} and "
        f"delta = {sum(plan.delta for plan in plans):g}, for adding or removing. Runs on the same records under another "
        "site name, or with a key in another folder, as after accepting an invitation there, are not listed: add those of "
        "their statements."
    )


def _not_covered(config: NodeConfig, plan: PrivacyPlan) -> Iterator[str]:
    yield "- What holds for people in general, which the model is meant to learn."
    whom = (
        "with several rows" if plan.unit_column is None else f"under several values of {plan.unit_column!r}"
    )
    yield f"- A person {whom}, or with records at other sites too: the guarantee is weaker for them."
    yield "- What the records of other people say or show of a person, as when a note names a relative."
    yield (
        "- When messages are sent, and whether training crashes or refuses its data. Steps take longer for more and longer "
        "records. Other members can see that, also in the weights, which show when their contributions were taken in."
    )
    yield (  # whatever the file says today: a command or a script can make one at any time
        "- This site's own model, which is trained without noise after the global one, and must not leave the site. With "
        "global_model.own_model_share = 0, the node makes none."
    )
    yield "- This site's disks, logs, reports and metrics port, which hold losses, counts and predictions without noise."
    yield "- Settings and initial weights that were chosen or trained on these records, and runs without [privacy]."
    if config.uses_task:
        yield "- A CSV file that is not well-formed: a quote that is opened in one row and closed in another joins them."
    yield (  # whatever the file says today: the ledger does not record how earlier steps were computed
        "- Rows that influence each other because they are computed together: by the model's design, which is tried on "
        "five rows, or by rounding that a member's crafted weights amplify. This does not apply to steps that were taken "
        "with privacy.max_rows_at_once = 1."
    )
    yield "- Runs whose ledger was copied, or was deleted or restored from a backup together with their run folder."
    yield "- Rounding: the proof is for real numbers, and computers calculate with floating-point numbers."
    if not config.uses_task:
        yield (
            f"- What the script {config.group.program} does besides. It must prepare each row without statistics of the "
            "others, and must not let losses or validation data decide its learning rate or when it stops."
        )
    yield "This does not by itself make the data anonymous in law."
