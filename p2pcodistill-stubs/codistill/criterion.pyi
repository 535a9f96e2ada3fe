from p2pcodistill.core.teachers.criterion import *
