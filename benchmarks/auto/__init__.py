"""How well `auto()` chooses: by the data of simulated workers, and by the clock."""
