//! The file `member/probation` of a member that starts a cluster by itself.
//!
//! Member and cluster IDs are derived from the configuration. So a cluster's first member that has
//! lost its disk would start a second cluster with the same IDs, and only its old peers can reveal
//! that (`runtime::probation`). The file keeps what is known of this across restarts.
//! It also keeps a member stopped that started empty, although its cluster was being restored.

use super::marker_file::MarkerFile;
use super::side_file;
use crate::io::Disk;
use crate::types::{Incarnation, StorageError};
use std::path::Path;

/// The file's path, relative to the data directory.
pub const FILE: &str = "member/probation";
const SUPERSEDED: &str = "superseded-by";
const RESTORE_MISSED: &str = "superseded-by-restored";
/// Limits on the recorded addresses, so that they fit into the file.
const PEERS_MAX: usize = 16;
const ADDRESS_BYTES_MAX: usize = 300;

/// What is known of other clusters with this member's IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probation {
    /// None has called since the first start, at this wall-clock time in milliseconds.
    Since(u64),
    /// One has members at these addresses. This data directory must not be served.
    Superseded(Vec<String>),
    /// The initial members at these addresses were restored, but this one started empty. This data
    /// directory must not be served either.
    RestoreMissed(Vec<String>),
}

impl Probation {
    /// Reads the record of the member whose directory ID is `of`. The default ID stands for a
    /// directory without a member. A record that an earlier member has left is ignored.
    pub fn read(
        disk: &dyn Disk,
        data_dir: &Path,
        of: Incarnation,
    ) -> Result<Option<Probation>, StorageError> {
        let parse = |content: String| {
            let mut words = content.split(' ');
            match words.next()? {
                "since" => words.next()?.parse().ok().map(Probation::Since),
                SUPERSEDED => Some(Probation::Superseded(words.map(String::from).collect())),
                RESTORE_MISSED => Some(Probation::RestoreMissed(words.map(String::from).collect())),
                _ => None,
            }
        };
        Ok(MarkerFile::new(data_dir.join(FILE), of).read(disk)?.and_then(parse))
    }

    /// Durably replaces the record.
    pub fn write(
        &self,
        disk: &dyn Disk,
        data_dir: &Path,
        of: Incarnation,
    ) -> Result<(), StorageError> {
        let content = match self {
            Probation::Since(wall_ms) => format!("since {wall_ms}"),
            Probation::Superseded(peers) => with_addresses(SUPERSEDED, peers),
            Probation::RestoreMissed(peers) => with_addresses(RESTORE_MISSED, peers),
        };
        disk.create_dir_all(&data_dir.join("member"))?;
        MarkerFile::new(data_dir.join(FILE), of).write(disk, &content)
    }
}

fn with_addresses(verdict: &str, peers: &[String]) -> String {
    let fits = |address: &&str| {
        address.len() <= ADDRESS_BYTES_MAX && address.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let mut words = vec![verdict];
    words.extend(peers.iter().map(String::as_str).filter(fits).take(PEERS_MAX));
    words.join(" ")
}

/// Returns whether the file says that the member has given way to another cluster.
pub fn is_superseded(disk: &dyn Disk, data_dir: &Path) -> bool {
    let line = side_file::read(disk, &data_dir.join(FILE)).ok().flatten();
    line.is_some_and(|line| matches!(line.split(' ').nth(1), Some(SUPERSEDED | RESTORE_MISSED)))
}
