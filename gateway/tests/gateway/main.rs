//! Integration tests of the gateway. The data path is tested against real storage nodes and
//! metadata replicas. The HTTP and RDMA front ends are tested against both a real cluster and an
//! in-memory reference backend (`Model`).

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod batches;
mod encrypt_in_place;
mod event_brokers;
mod http_access;
mod http_acls;
mod http_admin;
mod http_audit;
mod http_audit_entries;
mod http_cluster;
mod http_compatibility;
mod http_connections;
mod http_console;
mod http_cors;
mod http_encryption;
mod http_events;
mod http_front;
mod http_hosts;
mod http_iam;
mod http_identity;
mod http_lenient;
mod http_metrics;
mod http_policies;
mod http_proxies;
mod http_quotas;
mod http_readiness;
mod http_settings;
mod http_signed;
mod http_sts;
mod http_text;
mod http_versions;
mod http_xml;
mod lifecycle;
mod native_append;
mod native_calls;
mod native_cluster;
mod native_copies;
mod native_customer_keys;
mod native_direct;
mod native_encryption;
mod native_front;
mod native_handles;
mod native_versions;
mod pipeline;
mod settings_limits;
mod shares;
mod support;
mod tokens;
