//! Replicas with full disks and damaged tables, and changes of members after failovers.
