from p2pcodistill.assembly.config.tasks.base import *
