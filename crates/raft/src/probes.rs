//! Probes, which tell the simulator what a run has reached. They need the feature `buggify`, which
//! only the simulator sets.

/// Marks a branch for the simulator's search, which continues from the runs that reach rare
/// branches, and aims faults at the moments when they do. Outside the simulator it does nothing.
#[inline(always)]
pub fn probe(name: &'static str) {
    #[cfg(feature = "buggify")]
    recorded::push(name);
    let _ = name;
}

#[cfg(feature = "buggify")]
pub use recorded::{drain, record};

#[cfg(feature = "buggify")]
mod recorded {
    use std::cell::RefCell;

    thread_local! {
        static REACHED: RefCell<Option<Vec<&'static str>>> = const { RefCell::new(None) };
    }

    #[inline(never)]
    pub(super) fn push(name: &'static str) {
        // A destructor may reach a probe while its thread ends.
        let _ = REACHED.try_with(|reached| {
            if let Some(names) = reached.borrow_mut().as_mut() {
                names.push(name);
            }
        });
    }

    /// Starts or stops recording on this thread.
    pub fn record(is_on: bool) {
        REACHED.set(is_on.then(Vec::new));
    }

    /// Moves the probes that this thread has reached since the last call to `names`.
    pub fn drain(names: &mut Vec<&'static str>) {
        REACHED.with_borrow_mut(|cell| {
            if let Some(reached) = cell {
                names.append(reached);
            }
        });
    }
}
