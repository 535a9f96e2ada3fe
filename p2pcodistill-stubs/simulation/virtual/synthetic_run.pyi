from p2pcodistill.simulation.synthetic.run import *
