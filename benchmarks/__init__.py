"""The measurements behind the documentation; README.md says what makes which figure."""
