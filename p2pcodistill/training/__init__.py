"""Training without a script: the reference loop (`trainer`), and the built-in `tasks` that it trains.

`data` has the readers that tasks share, and `regression` the statistics by which the task `table` is fitted exactly, from
sums. Begin with `trainer.loop`.

The other modules are also read outside of this folder: `config` has the keys of the tasks and the loop, `events` and
`status` what the loop adds to a site's log and state, and `metrics` says how good a model is.
"""
