"""Runs scripts in forks of one interpreter, which imports PyTorch once for all of them.

Reads a folder per line, runs `train.py` there with its output in the file `FOLDER.log`, and answers with the exit status.
"""

import os
import runpy
import sys

import torch.distributed.checkpoint.state_dict
import torch.distributed.fsdp  # noqa: F401

import p2pcodistill.assembly.joining  # noqa: F401

for line in sys.stdin:
    folder = line.removesuffix("\n")
    if pid := os.fork():
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
        continue
    log = os.open(f"{folder}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(log, stream.fileno())
    os.chdir(folder)
    sys.argv, sys.path[0] = ["train.py"], folder
    runpy.run_path("train.py", run_name="__main__")
    break  # and end as a script does, with its threads and exit handlers
