from p2pcodistill.training.tasks.base import *
