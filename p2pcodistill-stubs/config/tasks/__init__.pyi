from p2pcodistill.assembly.config.tasks import *
