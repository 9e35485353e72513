//! Full disks, damaged tables and large values in a cluster.
