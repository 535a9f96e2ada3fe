"""Training without a script: the reference loop (`trainer`), and the built-in `tasks` that it trains.

`data` has the readers that tasks share, and `regression` the statistics by which the task `table` is fitted exactly, from
sums. Begin with `trainer.loop`. `config` has the keys of the tasks.
"""
