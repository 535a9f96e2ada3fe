from p2pcodistill.federated.codistiller import *
