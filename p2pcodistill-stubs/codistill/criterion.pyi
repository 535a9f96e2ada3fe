from p2pcodistill.core.losses.criterion import *
