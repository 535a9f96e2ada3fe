"""What a site with `[sums]` agrees to, and what one without it misses, in words."""

from __future__ import annotations

from collections.abc import Iterator

from p2pcodistill.assembly.config import NodeConfig
from p2pcodistill.federated.sums.config import SumsConfig
from p2pcodistill.federated.sums.terms import how_it_sums
from p2pcodistill.training.config.common_keys import ReadsTables
from p2pcodistill.training.config.length import budget_of
from p2pcodistill.training.config.sums import has_head, is_of_use, is_regression, takes_head

NO_GUARANTEE = (
    "Exact totals carry no guarantee. Thresholds stop the known ways of reading a person out of them, but two runs on "
    "nearly the same rows give the difference away. Only differential privacy bounds what a member learns."
)


def what_is_summed(config: NodeConfig) -> list[str]:
    """What the site adds to sums, and what masks do not hide; nothing without the table."""
    return [*what_the_task_sums(config), *how_it_sums(config)]


def what_the_task_sums(config: NodeConfig) -> Iterator[str]:
    """Nothing unless the site has a built-in task, and adds to sums."""
    sums = config.sums
    if sums is None or not config.uses_task or config.privacy is not None:
        return
    if has_head(config):
        yield (
            "its rows of each class, the sum of their embeddings, and their loss; if the members have enough rows, also the "
            "products of all embeddings, and the gradients of a logistic regression on them"
        )
    elif config.task.name == "table":
        only = "" if is_regression(config.task) else "if it runs `node --describe`, "
        yield (
            f"{only}the counts, means and deviations of its columns, in all and by class, and the categories that enough "
            "people have; how many rows have gaps, and which codes it uses"
        )
        if sums.tells_precision:
            yield f"{only}how precise its columns are, and whether a few values are more precise or extreme"
        if sums.thresholds:
            yield f"{only}which categories follow from others, and whether the exceptions are few"
        if is_regression(config.task):
            border = ", and whether enough people lie between its classes" if sums.thresholds else ""
            yield f"the loss, gradient and Hessian of a regression{border}"
            if isinstance(config.task, ReadsTables) and config.task.group_column:
                yield "for each coefficient, the squared influence of its people, which clustered standard errors need"
    if config.training.num_steps:
        by_steps = "if it trains by steps, " if is_regression(config.task) else ""
        yield f"{by_steps}its number of training rows, and how many a step reads"
        yield f"{by_steps}its number of validation rows, and their loss at five points of the run, with its variance"
        if (
            config.global_model is not None
            and config.global_model.may_correct_label_shift
            and config.task.may_count_classes
            and not has_head(config)
        ):
            yield f"{by_steps}how often each class occurs, if its task has classes"
    yield "if it runs `node --evaluate`, a model's scores on its rows, and each class's rows, predictions and hits"


def what_is_left_open(sums: SumsConfig) -> str:
    """What `sums.thresholds` means for a regression."""
    if sums.thresholds != "terms":
        return "Each pair of a regression's terms needs enough people, too."
    return (
        'With sums.thresholds = "terms", a regression\'s cells are its single terms and their exact combinations, so '
        "members learn small counts of pairs, and may work out the row of somebody who is alone in a pair of terms or with "
        'a code, such as the only woman with stage IV. Any site can prevent that with sums.thresholds = "pairs", under '
        "which most models lose a category or a column."
    )


def what_is_defended(config: NodeConfig) -> Iterator[str]:
    """What thresholds defend against, and what only differential privacy can; nothing for a site that adds to no sum."""
    sums = config.sums
    if sums is None or not config.trains or config.privacy is not None:
        return
    if config.uses_task:
        yield (
            f"For a table, a classifier's head or an evaluation, no cell of fewer than {sums.min_rows} people is summed, "
            "nor within this run are rows summed again of which only so few have changed."
        )
        if is_regression(config.task):
            yield what_is_left_open(sums)
    else:
        yield f"Nothing is summed over fewer than {sums.min_rows} rows, but no threshold looks into what its own code sums."
    yield (
        "Thresholds do not stop members that work together or cheat, do not hide whether a record that a member already "
        "knows is here, and do not cover weights."
    )
    yield f"{NO_GUARANTEE} The table [privacy] switches that on."


def what_is_missed(config: NodeConfig) -> str | None:
    """Why a site's file should have the table; None if it has it, or it would make no difference."""
    if (
        config.sums is not None
        or config.privacy is not None
        or not config.uses_task
        or not is_of_use(config.task)
    ):
        return None
    if takes_head(config.task):
        gain = "the classifier's last layer starts at random, and takes many more steps to become good"
    elif is_regression(config.task):
        gain = "a regression is trained by steps, and has neither exact coefficients nor standard errors"
    elif (
        "num_steps" in config.training.model_fields_set or budget_of(config.global_model) or not config.peers
    ):
        return None
    else:
        gain = f"the run has {config.training.num_steps} steps, however many rows the members have"
    return f"without the table [sums], {gain}: add it at all sites, for a new run"
