"""Reports that compare the arms of a scenario or several runs, and the verdicts on claims."""
