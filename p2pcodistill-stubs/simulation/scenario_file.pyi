from p2pcodistill.simulation.scenario.file import *
