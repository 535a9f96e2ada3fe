from p2pcodistill.core.strategies.shared_examples import *
