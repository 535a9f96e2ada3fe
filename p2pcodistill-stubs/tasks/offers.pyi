from p2pcodistill.training.tasks.offers import *
