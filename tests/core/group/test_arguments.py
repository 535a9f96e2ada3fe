"""`join` compares what the ranks have passed."""

from pathlib import Path

import pytest
import torch.distributed as dist
from helpers.ranks import fork_ranks, run_ranks

from p2pcodistill.core.distributed.ranks import Ranks, new_gloo_group
from p2pcodistill.core.group import arguments
from p2pcodistill.errors import ConfigError


def test_three_ranks_agree_or_all_refuse(tmp_path):
    run_ranks(__file__, tmp_path)
    assert [path.name for path in sorted(tmp_path.glob("done-*"))] == ["done-0", "done-1", "done-2"]


def _validate(model):
    return 0.5


def _rank_main(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=3)
    ranks = Ranks(new_gloo_group())

    arguments.require_same(ranks, {"published": "'all'", "local": "[]"})
    with pytest.raises(ConfigError, match=r"local= is \[\] at rank 0, and \['head'\] at rank 2"):
        arguments.require_same(ranks, {"published": "'all'", "local": "['head']" if rank == 2 else "[]"})

    def function_if(passing, *, is_sharded=False):
        own = _validate if rank in passing else None
        return arguments.common_function(ranks, "validate", own, is_sharded=is_sharded)

    assert function_if((), is_sharded=True) is None
    assert function_if((0, 1, 2), is_sharded=True) is _validate
    assert function_if((0,))("model") == (None if rank else 0.5)
    with pytest.raises(ConfigError, match=r"rank 0 has passed validate=.* rank 2 has not: a sharded"):
        function_if((0, 1), is_sharded=True)
    with pytest.raises(ConfigError, match=r"rank 1 has passed validate=.* rank 0 has not"):
        function_if((1, 2))

    arguments.warn = (warnings := []).append
    assert arguments.common_count(ranks, "num_steps", 0) is None
    assert arguments.common_count(ranks, "num_steps", 7) == 7
    assert not warnings
    assert arguments.common_count(ranks, "num_steps", [0, 101, 100][rank]) == 101
    assert ["num_steps= is 101" in each for each in warnings] == [True] * (rank == 0)
    (folder / f"done-{rank}").touch()
    dist.destroy_process_group()


if __name__ == "__main__":
    fork_ranks(_rank_main, 3)
