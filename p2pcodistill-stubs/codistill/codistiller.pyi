from p2pcodistill.assembly.codistiller import *
