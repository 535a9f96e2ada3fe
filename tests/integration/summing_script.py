"""A user's script: the mean of all sites' rows, then their variance. Each rank has three rows."""

import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

import p2pcodistill

folder, value = Path(sys.argv[1]), float(sys.argv[2])
if int(os.environ.get("WORLD_SIZE", "1")) > 1:
    dist.init_process_group("gloo")
codistiller = p2pcodistill.join(torch.nn.Linear(1, 1), weight=10)
rows = torch.full((3, 100_000), value, dtype=torch.float64)
count = codistiller.sum("count", torch.tensor(len(rows)), adds_ranks=True)
mean = codistiller.sum("moment", rows.sum(0), adds_ranks=True) / count
variance = codistiller.sum("moment", (rows - mean).square().sum(0), adds_ranks=True) / count
found = [int(count), *mean.unique().tolist(), *variance.unique().tolist()]
(folder / f"{value:g}-{os.environ.get('RANK', '0')}.json").write_text(json.dumps(found))
codistiller.close()
if dist.is_initialized():
    dist.destroy_process_group()
