from p2pcodistill.assembly.config import *
