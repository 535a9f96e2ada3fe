"""Uses the site's validation data to evaluate averaged weights and teachers, and to fit distillation weights, within one
time budget."""
