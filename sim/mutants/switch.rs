//! Tells mutated code whether its mutant is active. This file is compiled only in the mutated copy
//! of the source, as the module `quorate_raft::mutant`.

use std::hash::{DefaultHasher, Hasher as _};
use std::io::Write as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The ID of the active mutant, computed as in `Mutant::id`.
static ACTIVE: LazyLock<u64> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    hasher.write(std::env::var("MUTANT").unwrap_or_default().as_bytes());
    hasher.finish()
});

#[inline]
pub fn is_active(id: u64, is_reached: &AtomicBool) -> bool {
    if !is_reached.load(Ordering::Relaxed) {
        is_reached.store(true, Ordering::Relaxed);
        record(id);
    }
    *ACTIVE == id
}

#[cold]
fn record(id: u64) {
    let Some(path) = std::env::var_os("MUTANTS_REACHED") else { return };
    let mut file = std::fs::File::options().append(true).open(path).expect("the runner created it");
    file.write_all(format!("{id}\n").as_bytes()).expect("cannot record a reached mutant");
}
