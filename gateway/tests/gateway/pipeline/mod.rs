//! Tests of the PUT and GET pipelines against real nodes and metadata replicas.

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
mod shortened;
mod small;
mod spread;
mod stale_map;
