from p2pcodistill.core.teachers.bank import *
