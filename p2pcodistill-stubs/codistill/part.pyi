from p2pcodistill.core.teachers.part import *
