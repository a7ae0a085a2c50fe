//! The flags that name a source.

use crate::client::connection::Secret;
use crate::client::password::{self, Input};
use crate::client::{Failure, IO};
use bytes::Bytes;
use clap::Args;
use quorate::api::proto::quorate::MigrationStartRequest;
use std::io::Read as _;
use std::path::PathBuf;

/// More than the server accepts, so that it names the limit.
const PEM_BYTES_MAX: u64 = 1 << 20;

#[derive(Args)]
pub struct Source {
    /// Client endpoints of all of the source's members, comma-separated
    #[arg(long, required = true, value_delimiter = ',', value_name = "ENDPOINTS")]
    source_endpoints: Vec<String>,
    /// The keyspace to follow, if the source is a Quorate cluster
    #[arg(long, value_name = "NAME", conflicts_with = "all_keyspaces")]
    source_keyspace: Option<String>,
    /// Follow all keyspaces of a Quorate cluster, including those that it gets later
    #[arg(long)]
    pub all_keyspaces: bool,
    /// A user of the source with the root role: NAME:PASSWORD, or NAME to be prompted for the
    /// password
    #[arg(long, env = "QUORATE_SOURCE_USER", hide_env_values = true, value_name = "USER")]
    source_user: Option<Secret>,
    /// CA certificates for verifying the source (PEM)
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate for the source (PEM)
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key for --source-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// Do not verify the source's certificate (insecure: allows man-in-the-middle attacks)
    #[arg(long)]
    source_insecure_skip_tls_verify: bool,
    /// Follow a source without authentication although this cluster has it. Any client can then use the
    /// keyspace
    #[arg(long)]
    open: bool,
}

fn read(path: &Option<PathBuf>) -> Result<Bytes, Failure> {
    let Some(path) = path else { return Ok(Bytes::new()) };

    let mut pem = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(PEM_BYTES_MAX).read_to_end(&mut pem));

    let name = path.display();
    match read {
        Ok(0) => Err(Failure::new(IO, format!("{name} is empty"))),
        Ok(_) => Ok(pem.into()),
        Err(error) => Err(Failure::new(IO, format!("open {name}: {error}"))),
    }
}

impl Source {
    pub fn request(&self, keyspace: String) -> Result<MigrationStartRequest, Failure> {
        let (user, password) = match self.source_user.as_ref().map(|Secret(user)| user.as_str()) {
            None | Some("") => Default::default(),
            Some(user) => match user.split_once(':') {
                Some((name, password)) => (name.to_string(), password.to_string()),
                None => (user.to_string(), password::ask("Password in the source: ", Input::Free)?),
            },
        };

        Ok(MigrationStartRequest {
            keyspace,
            endpoints: self
                .source_endpoints
                .iter()
                .map(|endpoint| endpoint.trim().to_string())
                .collect(),
            source_keyspace: self.source_keyspace.clone().unwrap_or_default(),
            all_keyspaces: self.all_keyspaces,
            user,
            password,
            ca: read(&self.source_cacert)?,
            certificate: read(&self.source_cert)?,
            key: read(&self.source_key)?,
            skip_tls_verify: self.source_insecure_skip_tls_verify,
            open: self.open,
        })
    }
}
