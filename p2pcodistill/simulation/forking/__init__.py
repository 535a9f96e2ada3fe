"""A fork server: Python processes start as forks of a *template*, an interpreter that has imported their libraries.

`template` starts a template, and asks it for a `fork`. `imports` and `variables` read what a script's template may import.
`server` is the template's process. `startup` and `generators` turn its fork into the requested process, and `stand_in`
lets any process be replaced by one.
"""
