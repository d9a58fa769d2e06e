"""The checks of `make gpu`."""
