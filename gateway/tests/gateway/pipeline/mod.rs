//! The PUT and GET pipelines against real nodes and real metadata replicas.

mod backups;
mod busy;
mod cache;
mod encrypted;
mod fabric;
mod faults;
mod full;
mod full_disks;
mod healthy;
mod rails;
mod repack;
mod small;
mod stale_map;
