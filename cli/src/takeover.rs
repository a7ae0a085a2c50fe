//! An etcd server's data directory becomes this member's, at its first start on it.
//!
//! Which directories? Those that etcd's tools have just restored from a snapshot, so that runbooks work
//! as they are; and that of a lone member which was stopped in order. Members that have run together
//! differ in how far they had come, and their logs are not read here: they are restored from one
//! snapshot.
//!
//! ```text
//! 1  member/ is renamed to member-etcd.converting/
//! 2  member/ is restored from it (`node::restore`); a start that finds 1 done begins here
//! 3  member-etcd.converting/ is renamed to member-etcd/, and left there
//! ```

use super::config::Config;
use super::progress::Progress;
use quorate::backup::EtcdDirectory;
use quorate::io::Io;
use quorate::node::{RestoreConfig, RestoreError, restore};
use quorate::types::{Incarnation, StorageError};
use std::path::Path;

/// Does it if there is an etcd directory. The text of an error says why not, and what to do.
pub fn take_over(config: &Config, io: &Io, is_etcd: bool) -> Result<(), String> {
    let text = |error: StorageError| error.to_string();
    let member_dir = config.data_dir.join("member");
    let converting = config.data_dir.join("member-etcd.converting");
    let begun = io.disk.exists(&converting).map_err(text)?;
    if !is_etcd && !begun {
        return Ok(());
    }
    let directory = config.data_dir.display();
    let refused = |why: &str| {
        format!(
            "{directory} is an etcd data directory{why}: take a snapshot of its cluster (etcdctl \
             snapshot save), restore each member from it (quorate utl snapshot restore), and start \
             quorate on that"
        )
    };
    if !begun {
        if config.wal_dir.is_some() {
            return Err(refused(" with a log of its own, which quorate does not take over"));
        }
        let found = read(io, &member_dir).map_err(|why| refused(&format!(" ({why})")))?;
        let is_alone = found.members.len() == 1;
        if !found.is_fresh && !is_alone {
            return Err(refused(" of a member among others"));
        }
        if !found.is_fresh && found.applied < found.last {
            return Err(format!(
                "{directory} is the data directory of an etcd server that was not stopped in order: \
                 start etcd on it once more, and stop it with SIGTERM"
            ));
        }
        io.disk.rename(&member_dir, &converting).map_err(text)?;
        io.disk.sync_dir(&config.data_dir).map_err(text)?;
    }
    let mut found = read(io, &converting)?;
    let _shown = Progress::of_reading("taking over", &converting.join("snap/db"), 1);
    let incarnation = Incarnation(io.entropy.u64() | 1);
    let (cluster, node) = (found.cluster, found.node);
    let mut wanted = RestoreConfig::new(&config.data_dir, found.members, node, incarnation);
    wanted.cluster = cluster;
    let revision = match restore(&io.disk, &mut found.state, &wanted) {
        Ok(done) => Some(done.revisions[0].1),
        // The start that has done it was ended before step 3.
        Err(RestoreError::Exists { .. }) if begun => None,
        Err(error) => return Err(error.to_string()),
    };
    let kept = config.data_dir.join("member-etcd");
    io.disk.rename(&converting, &kept).map_err(text)?;
    io.disk.sync_dir(&config.data_dir).map_err(text)?;
    tracing::info!(
        "cluster-id" = %cluster,
        "local-member-id" = %node,
        revision,
        "took over an etcd data directory; what it held before is in {}, to be removed by you",
        kept.display()
    );
    Ok(())
}

fn read(io: &Io, member_dir: &Path) -> Result<EtcdDirectory, String> {
    EtcdDirectory::open(&io.disk, member_dir).map_err(|error| error.to_string())
}
