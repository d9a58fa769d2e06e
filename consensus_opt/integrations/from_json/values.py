"""The switches that the checks of DeepSpeed's configuration still take from here."""

SWITCHES = dict.fromkeys(("false", "no", "off", "0"), False)
