//! The etcd versions that the server reports to clients.

/// The etcd release whose API and behaviour Quorate implements. Clients read it from Status and
/// /version.
pub const ETCD_VERSION: &str = "3.6.14";

/// The etcd cluster version reported to clients. Only its major and minor parts matter.
pub const CLUSTER_VERSION: &str = "3.6.0";

/// The etcd storage version, which etcd's tools expect alongside the cluster version.
pub const STORAGE_VERSION: &str = "3.6.0";

/// The API version that tools print.
pub const API_VERSION: &str = "3.6";
