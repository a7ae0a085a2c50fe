//! Support for a simulator's list of faults, and their counters.
//!
//! A fault has *fired* when it was injected, and has *mattered* when it had an observable effect,
//! such as a lost message, a lost write or a refused connection. A fault that fires often and never
//! matters tests nothing.

use std::collections::BTreeMap;

/// The faults that the simulated network injects by itself. Each simulator maps them to variants of
/// its own fault enum.
pub trait LinkFault: Copy + Ord {
    /// Single messages are lost.
    const DROP: Self;
    /// Messages of one class, such as heartbeats or votes, are lost.
    const DROP_CLASS: Self;
    /// Single messages arrive twice.
    const DUPLICATE: Self;
    /// A link drops the messages of one group.
    const GROUP_PARTITION: Self;
    /// Some messages are delayed many times longer than usual.
    const HEAVY_TAIL: Self;
    /// A copy of a message arrives seconds late.
    const LATE_REPLAY: Self;
    /// Messages overtake each other.
    const REORDER: Self;
    /// All messages on a link are slow.
    const SLOW_LINK: Self;
    /// A copy of a message arrives when its receiver next becomes leader.
    const TURN_REPLAY: Self;
}

/// Defines an enum `Fault` from each fault's variant, name and description. The list must include
/// the faults of `LinkFault`.
#[doc(hidden)]
#[macro_export]
macro_rules! faults {
    ($($(#[$hidden:meta])? $variant:ident $name:literal: $about:literal,)*) => {
        /// A kind of fault that the simulator injects.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Fault { $(#[doc = $about] $(#[$hidden])? $variant,)* }
        impl Fault {
            /// All faults.
            pub const ALL: &'static [Fault] = {
                const SHOWN: ([Fault; Fault::LISTED.len()], usize) = {
                    let (mut shown, mut len) = ([$(Fault::$variant,)*], 0);
                    $(if stringify!($($hidden)?).is_empty() {
                        shown[len] = Fault::$variant;
                        len += 1;
                    })*
                    (shown, len)
                };
                SHOWN.0.split_at(SHOWN.1).0
            };

            /// Like `ALL`, but with the hidden faults.
            #[doc(hidden)]
            pub const LISTED: &'static [Fault] = &[$(Fault::$variant,)*];
            /// Returns the fault's name in reports and timelines.
            pub fn name(self) -> &'static str {
                match self { $(Fault::$variant => $name,)* }
            }
            /// Returns a one-line description of the fault.
            pub fn about(self) -> &'static str {
                match self { $(Fault::$variant => $about,)* }
            }
        }
        $crate::field_of!(Fault, Fault::LISTED);
        impl $crate::kit::faults::LinkFault for Fault {
            const DROP: Fault = Fault::Drop;
            const DROP_CLASS: Fault = Fault::DropClass;
            const DUPLICATE: Fault = Fault::Duplicate;
            const GROUP_PARTITION: Fault = Fault::GroupPartition;
            const HEAVY_TAIL: Fault = Fault::HeavyTail;
            const LATE_REPLAY: Fault = Fault::LateReplay;
            const REORDER: Fault = Fault::Reorder;
            const SLOW_LINK: Fault = Fault::SlowLink;
            const TURN_REPLAY: Fault = Fault::TurnReplay;
        }
    };
}
pub use faults;

/// How often one fault was injected, and how often it had an observable effect.
#[derive(Clone, Copy, Debug, Default)]
pub struct Count {
    /// How often the fault was injected.
    pub fired: u64,
    /// How often the fault had an observable effect, such as a lost message or write.
    pub mattered: u64,
}

/// The counts of all faults.
#[derive(Clone, Debug)]
pub struct Counters<F>(pub BTreeMap<F, Count>);

impl<F> Default for Counters<F> {
    fn default() -> Counters<F> {
        Counters(BTreeMap::new())
    }
}

impl<F: Copy + Ord> Counters<F> {
    /// Counts one injection of `fault`.
    pub fn fired(&mut self, fault: F) {
        self.0.entry(fault).or_default().fired += 1;
    }
    /// Counts one observable effect of `fault`.
    pub fn mattered(&mut self, fault: F) {
        self.0.entry(fault).or_default().mattered += 1;
    }
    /// Adds the counts of `other`.
    pub fn merge(&mut self, other: &Counters<F>) {
        for (fault, count) in &other.0 {
            let sum = self.0.entry(*fault).or_default();
            sum.fired += count.fired;
            sum.mattered += count.mattered;
        }
    }
    /// Returns the total number of injections of all faults.
    pub fn total(&self) -> u64 {
        self.0.values().map(|c| c.fired).sum()
    }
}
