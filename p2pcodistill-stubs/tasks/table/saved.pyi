from p2pcodistill.training.tasks.table.saved import *
