"""Runs unchanged scripts in virtual time. Their nodes run in the simulator, and each script runs in a *fork*, a child
process of the fork server (the *template*).

Begin with `barrier`, which defines how the simulator and a fork synchronise. In the simulator, `job` runs the sites of a
job, `ranks` connects one script to its node, and `cores` schedules the forks on the CPU cores. In a fork, `rank` provides
the clock and the exchange that `join` uses, and `work` adds the virtual time of teachers and validation.
"""
