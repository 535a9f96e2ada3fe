"""Training without a script: the reference loop (`trainer`), and the built-in `tasks` that it trains.

`config` has the keys of the tasks, `data` the readers that they share, and `metrics` says how good a model is. `regression`
has the statistics by which the task `table` is fitted exactly, from sums. Begin with `trainer.loop`.
"""
