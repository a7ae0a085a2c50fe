//! The public Rust items of earlier releases that have since been renamed or moved.
//!
//! They are hidden and deprecated, and nothing else in this crate uses them.

#![allow(deprecated, reason = "the released signatures have deprecated types")]

pub use crate::EXIT_NO_RESTART as FINAL;

#[deprecated]
pub mod alone {
    pub async fn stand_alone(
        boot: &quorate::node::BootConfig,
        io: &quorate::io::Io,
    ) -> Result<(), String> {
        crate::server::force_new_cluster::stand_alone(&boot.clone().into(), io).await
    }
}

#[deprecated]
pub mod config {
    pub use crate::server::config::{
        Config, ConfigError, InitialClusterState as ClusterState, InitialMember, Keepalive,
    };
}

#[deprecated]
pub mod flags {
    pub use crate::server::config::flags::{
        RawFlags as Typed, closest_flag as nearest, help, parse, parse_bool as truth, version,
    };
}

#[deprecated]
pub mod logging {
    pub use crate::server::logging::{Format, Lines, LogOptions, Output, install, level};
}

#[deprecated]
pub mod serve {
    pub use crate::server::{Failure, serve, start_config};

    pub async fn boot_config(
        config: &super::config::Config,
        io: &quorate::io::Io,
    ) -> Result<quorate::node::BootConfig, String> {
        crate::server::boot_config(config, io).await.map(Into::into)
    }
}
