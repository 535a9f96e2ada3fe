from p2pcodistill.metrics.scores import *
