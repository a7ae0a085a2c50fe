//! Integration tests, built as one binary. Most run real processes on real sockets; the others
//! check the project's rules, such as module layering and up-to-date docs.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the product tests run real processes on real files and sockets"
)]

mod api_reference_pages;
mod attacks;
mod auth;
mod bad_input;
mod btree_threads;
mod certificates;
mod chart;
mod cli_reference_pages;
mod client;
mod compat;
mod connections;
mod console;
mod continuous;
mod copies;
mod corpus;
mod counters;
mod damage;
mod diagnostics;
mod entry_points;
mod errors;
mod etcd_migration;
mod etcdctl;
mod failed_calls;
mod failover;
mod failures;
mod fairness;
mod file_age;
mod gateway;
mod graceful_stop;
mod grpc;
mod habits;
mod http;
mod http_client;
mod incident_log;
mod incidents;
mod inputs;
mod install;
mod ipv6_zones;
mod keyspaces;
mod lock_command;
mod lock_holders;
mod lost_disk;
mod membership;
mod memory;
mod migration;
mod operations;
mod outages;
mod pages;
mod peers;
mod placement;
mod quoratectl;
mod readiness;
mod recipes;
mod recovery;
mod request_metadata;
mod rights;
mod runbook;
mod semantics;
mod skipped_revisions;
mod slow_readers;
mod slow_surroundings;
mod source_rules;
mod space;
mod startup;
mod threads;
mod tls;
mod tool_output;
mod tool_safety;
mod upgrade;

use quorate_test_support::harness;
