from p2pcodistill.core.strategies.base import *
