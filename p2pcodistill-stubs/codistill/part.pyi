from p2pcodistill.core.models.part import *
