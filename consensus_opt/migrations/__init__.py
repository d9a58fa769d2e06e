"""Everything that reads the data of an earlier release. The other layers know only today's."""
