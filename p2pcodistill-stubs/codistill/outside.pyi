from p2pcodistill.core.codistill.exchange import *
