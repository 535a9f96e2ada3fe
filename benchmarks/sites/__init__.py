"""The real and simulated sites that benchmarks and tests share."""
