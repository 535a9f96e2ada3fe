"""The laboratory: it runs scenarios on one machine, with real nodes or in virtual time, and compares their arms."""
