"""Jobs that lose a machine, between network namespaces with separate disks."""
