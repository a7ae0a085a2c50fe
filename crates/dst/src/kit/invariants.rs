//! The type for a violated invariant, and helpers for testing the checkers themselves.
//!
//! A checker's self-test (`control::control`) gives the checker one valid and one corrupted
//! observation. The checker must accept the valid observation, and report the corrupted one. When
//! the invariant is disabled, the checker must not report that invariant.

use std::cell::Cell;

/// A violated invariant, with a description of what happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's name.
    pub rule: &'static str,
    /// What was observed.
    pub detail: String,
}

/// The result of a check.
pub type Checked = Result<(), Violation>;

/// Calls `run`, and returns its panic message if it panics.
pub fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).map_err(|payload| {
        let text = payload.downcast_ref::<&str>().map(|text| (*text).to_owned());
        LAST_PANIC
            .take()
            .or(text)
            .or_else(|| payload.downcast_ref::<String>().cloned())
            .unwrap_or_default()
    })
}

/// Installs a panic hook that prints nothing, and adds the location and the stack frames to the message
/// of `catch_panic`.
pub(crate) fn install_panic_hook() {
    std::panic::set_hook(Box::new(|info| {
        let trace = std::backtrace::Backtrace::force_capture().to_string();
        let ours: Vec<&str> = trace
            .lines()
            .filter(|it| it.contains("quorate") || it.contains("at ./"))
            .take(24)
            .collect();
        LAST_PANIC.set(Some(format!("{info}\n{}", ours.join("\n"))));
    }));
}

pub(crate) use crate::ensure;

/// Stands for all invariants in `with_rule_disabled`.
pub(crate) const EVERY_RULE: &str = "*";

thread_local! {
    static LAST_PANIC: Cell<Option<String>> = const { Cell::new(None) };
    static DISABLED_RULE: Cell<&'static str> = const { Cell::new("") };
}

/// Returns whether the invariant is disabled on this thread. It is called only when a violation is
/// about to be reported.
pub fn is_rule_disabled(rule: &'static str) -> bool {
    [rule, EVERY_RULE].contains(&DISABLED_RULE.get())
}

/// Calls `run` with the invariant `rule` disabled. Self-tests use this to prove that it was this
/// invariant that detected a corrupted observation.
pub fn with_rule_disabled<T>(rule: &'static str, run: impl FnOnce() -> T) -> T {
    let before = DISABLED_RULE.replace(rule);
    let result = run();
    DISABLED_RULE.set(before);
    result
}

pub mod control {
    //! Helpers for the checkers' self-tests.

    use super::{Checked, with_rule_disabled};
    use std::collections::BTreeSet;
    use std::sync::{Mutex, PoisonError};

    static VIOLATED: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

    /// Tests the checker of the invariant `rule`. `feed(false)` gives the checker a valid
    /// observation, and must pass. `feed(true)` gives it a corrupted one, and must report `rule`,
    /// unless `rule` is disabled.
    pub fn control(rule: &'static str, feed: impl Fn(bool) -> Checked) {
        if let Err(other) = feed(false) {
            panic!("[{rule}] a valid observation was rejected: {other:?}");
        }
        assert_detected(rule, || feed(true));
    }

    /// Asserts that a checker detects a corrupted observation. `feed` gives that observation to the
    /// checker. It must report a violation of the invariant `rule`, and must stop doing so when
    /// `rule` is disabled.
    pub fn assert_detected(rule: &'static str, feed: impl Fn() -> Checked) {
        match feed() {
            Ok(()) => panic!("[{rule}] the violation was not detected"),
            Err(found) => assert_eq!(found.rule, rule, "another invariant failed: {found:?}"),
        }
        if let Err(found) = with_rule_disabled(rule, feed) {
            assert_ne!(found.rule, rule, "a disabled invariant was reported: {found:?}");
        }
        VIOLATED.lock().unwrap_or_else(PoisonError::into_inner).insert(rule);
    }

    /// Returns the invariants for which a self-test in this process has provoked and detected a
    /// violation.
    pub fn violated() -> BTreeSet<&'static str> {
        VIOLATED.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

pub fn report<T: Default>(
    rule: &'static str,
    detail: impl FnOnce() -> String,
) -> Result<T, Violation> {
    if is_rule_disabled(rule) {
        Ok(T::default())
    } else {
        Err(Violation { rule, detail: detail() })
    }
}
