"""`p2pcodistill compare`: deals one table to simulated sites, and tests what each way of training gives them."""
