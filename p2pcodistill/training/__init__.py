"""Training without a script: the reference loop (`trainer`), and the built-in `tasks` that it trains.

`data` has the readers that tasks share, and `regression` the statistics by which the task `table` is fitted exactly, from
sums. Begin with `trainer.loop`. The keys of the tasks and of the loop are in `assembly/config/`.
"""
