//! Defines two versions. `QUORATE_VERSION` is this build's release number. `ClusterVersion`
//! determines the commands, messages and disk formats that a cluster's members may use.

/// The Quorate release.
pub const QUORATE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The version that determines which log commands, peer messages and disk formats a cluster may
/// use. The members agree on it through the root group's log (`core::upgrade`). It is unrelated to
/// the etcd cluster version that the server reports to etcd's clients (`CLUSTER_VERSION`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The cluster version of Quorate 0.1. That release itself does not know about cluster
    /// versions.
    pub const V1: ClusterVersion = ClusterVersion(1);
    /// The cluster version of Quorate 0.2. It adds compression, version 5 of the store file format,
    /// and the cluster version mechanism itself.
    pub const V2: ClusterVersion = ClusterVersion(2);
    /// The cluster version of Quorate 0.3. It adds version 6 of the store file format, and version 3 of
    /// the WAL format.
    pub const V3: ClusterVersion = ClusterVersion(3);
    /// The cluster version of Quorate 0.4. It adds version 7 of the store file format.
    pub const V4: ClusterVersion = ClusterVersion(4);
    /// The cluster version of Quorate 0.5. It adds version 8 of the store file format.
    pub const V5: ClusterVersion = ClusterVersion(5);
    /// The cluster version of Quorate 0.6. It adds version 9 of the store file format, and version 4 of
    /// the WAL format.
    pub const V6: ClusterVersion = ClusterVersion(6);
    /// The newest version that this build supports.
    pub const LATEST: ClusterVersion = ClusterVersion::V6;

    /// Returns the version at which a new or restored cluster starts: `LATEST`, or that of the
    /// previous release if the operator holds the version to be able to roll back.
    pub fn newest_unless(is_held: bool) -> ClusterVersion {
        ClusterVersion(ClusterVersion::LATEST.0 - u32::from(is_held))
    }

    /// Returns the store file format of this cluster version. During an upgrade, each member
    /// switches to the new format first, and the cluster version is raised afterwards.
    pub fn store_format(self) -> u32 {
        match self {
            ClusterVersion::V1 => 4,
            ClusterVersion::V2 => 5,
            ClusterVersion::V3 => 6,
            ClusterVersion::V4 => 7,
            ClusterVersion::V5 => 8,
            ClusterVersion::V6 => 9,
            _ => panic!("cluster version {self} has no store format"),
        }
    }

    /// Returns the WAL format that members switch to once this cluster version is in force.
    #[doc(hidden)]
    pub fn wal_format(self) -> u32 {
        match self {
            ClusterVersion::V1 => 1,
            ClusterVersion::V2 => 2,
            ClusterVersion::V3 | ClusterVersion::V4 | ClusterVersion::V5 => 3,
            _ => 4,
        }
    }

    /// Returns the cluster version that a release must support to open a store of this format.
    pub fn of_store_format(format: u32) -> ClusterVersion {
        let mut versions = (1..=ClusterVersion::LATEST.0).rev().map(ClusterVersion);
        versions.find(|version| version.store_format() <= format).unwrap_or(ClusterVersion::V1)
    }
}

impl Default for ClusterVersion {
    fn default() -> ClusterVersion {
        ClusterVersion::V1
    }
}

impl std::fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
