from p2pcodistill.training.data.examples import *
