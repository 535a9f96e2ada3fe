"""Baselines that train in lockstep in one process, such as FedAvg, DiLoCo and ensembles."""
