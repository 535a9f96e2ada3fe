"""Unchanged scripts in virtual time: their nodes run in the simulator, and each script in a fork of one template.

In the simulator, `job` runs the sites of a job, `ranks` stands for one script, and `cores` lets the forks compute side by
side. In a fork, `rank` gives `join` its clock and its exchange, and `work` charges for teachers and validation. `meeting`
is what the two sides say to each other: begin there.
"""
