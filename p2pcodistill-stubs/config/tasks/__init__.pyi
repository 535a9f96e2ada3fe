from p2pcodistill.training.config import *
