from p2pcodistill.training.trainer.loop import *
