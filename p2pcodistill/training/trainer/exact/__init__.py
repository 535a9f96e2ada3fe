"""An exact regression from masked sums, in place of training by steps. Begin with `fit`."""
