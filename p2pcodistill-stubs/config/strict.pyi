from p2pcodistill.core.config.strict import *
