from p2pcodistill.training.config.base import *
