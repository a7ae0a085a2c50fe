//! Describes which state of a backup to restore.

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Target {
    #[default]
    Latest,
    /// A revision of the selected keyspace, or of the default keyspace if none is selected.
    Revision(i64),
    /// The latest time in this inclusive range that the backup can restore.
    Time { from_ms: u64, until_ms: u64 },
}

#[derive(Clone, Debug, Default)]
pub struct Selection {
    /// Name of the history to use. If the location has several histories, this or `cluster_id` is
    /// required.
    pub history: Option<String>,
    /// A cluster ID in hexadecimal. Selects the newest history of that cluster.
    pub cluster_id: Option<String>,
    pub target: Target,
    /// Restore only this keyspace.
    pub keyspace: Option<String>,
    /// Whether to accept outdated keyspaces, and to skip keyspaces that have no base snapshot.
    pub allow_incomplete: bool,
}
