"""One rank of a site's group, started by torchrun, or by the guard if it is the only rank."""

from __future__ import annotations

import json
import logging
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import torch
import torch.distributed as dist

from p2pcodistill.assembly.config import MAY_DIVERGE_VARIABLE, GroupSpec
from p2pcodistill.assembly.joining import read_group_spec
from p2pcodistill.core.distributed import preemption
from p2pcodistill.core.distributed.ranks import COLLECTIVE_TIMEOUT, new_gloo_group
from p2pcodistill.core.group.joining import report_error_to_node
from p2pcodistill.core.group.orphans import die_with_parent
from p2pcodistill.core.models.garbage import collect_rarely
from p2pcodistill.core.runfolder import blame_machine_if_trained
from p2pcodistill.errors import GroupError, UserError
from p2pcodistill.federated.sums.config import EVALUATE_VARIABLE
from p2pcodistill.results.kept import save_all_deferred
from p2pcodistill.training.config.table import DESCRIBE_VARIABLE, TableConfig
from p2pcodistill.training.tasks.device import choose_device
from p2pcodistill.training.trainer.home.after_run import finish_at_home
from p2pcodistill.training.trainer.loop import Training


def main() -> int:
    """Train as specified by the node. Returns exit status 0 (finished or stopped), or 2 after printing a one-line error."""
    die_with_parent()
    if "TORCHELASTIC_RUN_ID" not in os.environ:  # before `join`, torchrun only signals when a rank has failed
        preemption.listen()
    logging.basicConfig(format="%(asctime)s %(levelname)s: %(message)s")
    spec = None
    try:
        spec = read_group_spec()
        if spec is None:
            raise GroupError(
                "only a node can start this training loop: run `p2pcodistill node` or `p2pcodistill simulate`"
            )
        if EVALUATE_VARIABLE not in os.environ:
            train(spec)
        elif not _local_rank():
            # Late, since training needs none of it.
            from p2pcodistill.training.trainer.evaluating.together import evaluate_together

            model, *data = map(Path, json.loads(os.environ[EVALUATE_VARIABLE]))
            evaluate_together(spec, model, data)
    except UserError as error:
        print(f"p2pcodistill: {error}", file=sys.stderr)
        if spec is not None:
            report_error_to_node(spec, error)
        return 2
    except OSError as error:
        if spec is not None:
            report_error_to_node(spec, error)
        raise
    return 0


def train(spec: GroupSpec) -> None:
    """Train this rank to the end, or to the step at which the ranks agree to stop. Raises UserError."""
    with blame_machine_if_trained(spec.training_folder.parent):
        training = _prepare(spec)
        if not _has_fitted(training, spec):
            training.run(lambda: finish_at_home(training))
    if dist.is_initialized():
        # Not after an error: with NCCL, this would wait for the other ranks, which wait for this one in an all-reduce.
        dist.destroy_process_group()


def _has_fitted(training: Training, spec: GroupSpec) -> bool:
    """Whether sums have done what the site was started for, in place of training."""
    if not isinstance(spec.task, TableConfig) or spec.sums is None:
        return False
    from p2pcodistill.training.trainer.exact.fit import run_exactly  # late: other tasks need none of it

    return run_exactly(training, spec, only_describes=DESCRIBE_VARIABLE in os.environ)


def _prepare(spec: GroupSpec) -> Training:
    torch.set_num_threads(spec.group.num_threads)
    num_ranks = int(os.environ.get("WORLD_SIZE", "1"))
    num_local_ranks = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    device = choose_device(spec.group, num_local_ranks=num_local_ranks, local_rank=_local_rank())
    if device.type == "cuda":
        torch.cuda.set_device(device)
    control_group = None
    if num_ranks > 1:
        backend = "nccl" if device.type == "cuda" else "gloo"
        dist.init_process_group(backend, timeout=COLLECTIVE_TIMEOUT)
        control_group = new_gloo_group()
    return Training(spec, device, control_group, may_diverge=MAY_DIVERGE_VARIABLE in os.environ)


def _local_rank() -> int:
    return int(os.environ.get("LOCAL_RANK", "0"))


def run_and_exit(run: Callable[[], int]) -> NoReturn:
    """End this rank with the status that `run` returns."""
    collect_rarely()
    try:
        status = run()
        save_all_deferred()
    except BaseException:
        traceback.print_exc()
        status = 1
    sys.stdout.flush()
    sys.stderr.flush()
    # Everything has been written. Threads of gloo and DDP that need the interpreter while it shuts down would abort the
    # process, which the node would take for a crash, and NCCL could wait for other ranks.
    os._exit(status)


if __name__ == "__main__":
    run_and_exit(main)
