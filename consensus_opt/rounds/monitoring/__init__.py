"""Makes the record of each round, and watches for scripts and data that local steps harm."""
