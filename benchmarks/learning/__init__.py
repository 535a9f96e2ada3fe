"""Does it learn better? Against torchft, Flower and lone sites."""
