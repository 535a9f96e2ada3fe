"""`p2pcodistill gpu-check`: does codistillation work on this GPU, and what does joining cost there?

`__main__` lists the checks. Each yields a `Finding` for everything it measures.
The tests run them on the CPU, with tiny models.
"""
