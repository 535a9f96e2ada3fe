from p2pcodistill.training.tasks.saved import *
