//! Lists of numbers that a member adds to its version in hellos and member lists, such as
//! `0.4.0+process.7f.2a`. A peer may have been rolled back since its last hello, so a hello cannot
//! gain fields. But every release ignores these suffixes.

use crate::types::version::ClusterVersion;

/// Tags are sent only to peers that support this version.
pub const SINCE: ClusterVersion = ClusterVersion::V4;

/// The sender's random process ID, and the number of WAL batches with which the process started.
pub const PROCESS: &str = "process";
/// The latest `Run` of one member.
pub const RUN: &str = "run";
/// One of the `replaceable_members`.
pub const REPLACEABLE: &str = "replaceable";

/// Adds a tag before the existing ones, because a `Fingerprint` must stay at the end.
pub fn add(version: &mut String, name: &str, numbers: &[u64]) {
    let numbers: Vec<String> = numbers.iter().map(|number| format!("{number:x}")).collect();
    let at = version.find('+').unwrap_or(version.len());
    version.insert_str(at, &format!("+{name}.{}", numbers.join(".")));
}

/// Returns the numbers of each well-formed tag with this name.
pub fn read<const N: usize>(version: &str, name: &str) -> impl Iterator<Item = [u64; N]> {
    version.split('+').filter_map(move |tag| {
        let digits = tag.strip_prefix(name)?.strip_prefix('.')?.splitn(N, '.');
        let numbers = digits.map(|digits| u64::from_str_radix(digits, 16).ok());
        numbers.collect::<Option<Vec<u64>>>()?.try_into().ok()
    })
}

/// Returns the sender's process ID. Releases before 0.4 send none.
pub fn process(version: &str) -> Option<u64> {
    read(version, PROCESS).next().map(|[process, _]| process)
}
