//! Bounds the log output that clients can cause, by giving each log statement a budget of bytes.
//!
//! A statement that has spent its budget is sampled, and the others are unaffected. The server's own
//! repeated warnings have tighter limits (`LogThrottle`). One of those cannot serve here: this limit
//! applies to every statement, so it must pass an ordinary burst of distinct lines in full.

use std::collections::BTreeMap;

/// Bytes that one statement may write at once: about a thousand lines.
const BURST_BYTES: u64 = 256 << 10;
/// The time in which a statement earns one byte. That allows two lines in a second.
const MICROS_PER_BYTE: u64 = 2_000;

/// The budgets, by file and line.
#[derive(Default)]
pub(super) struct LogBudgets(BTreeMap<(&'static str, u32), Budget>);

#[derive(Default)]
pub(super) struct Budget {
    /// The time for which the statement has written ahead, as of `at_micros`.
    debt_micros: u64,
    at_micros: u64,
    left_out: u64,
}

impl LogBudgets {
    pub fn of(&mut self, statement: (&'static str, u32)) -> &mut Budget {
        self.0.entry(statement).or_default()
    }
}

impl Budget {
    /// Returns `None` if a line must be left out, and otherwise how many were since the last one.
    pub fn admit(&mut self, now_micros: u64) -> Option<u64> {
        let passed = now_micros.saturating_sub(self.at_micros);
        self.at_micros = now_micros;
        self.debt_micros = self.debt_micros.saturating_sub(passed);

        if self.debt_micros > BURST_BYTES * MICROS_PER_BYTE {
            self.left_out += 1;
            return None;
        }
        Some(std::mem::take(&mut self.left_out))
    }

    pub fn spend(&mut self, bytes: usize) {
        self.debt_micros += bytes as u64 * MICROS_PER_BYTE;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_sampled_and_counted_and_spares_other_statements() {
        let mut budgets = LogBudgets::default();
        let (mut written, mut reported) = (0, 0);
        for ms in 0..100_000 {
            let budget = budgets.of(("flood.rs", 1));
            if let Some(left_out) = budget.admit(ms * 1_000) {
                budget.spend(256);
                written += 1;
                reported += 1 + left_out;
            }
        }
        assert!((1_200..1_250).contains(&written), "{written}");
        assert_eq!(budgets.of(("flood.rs", 2)).admit(100_000_000), Some(0));
        assert_eq!(budgets.of(("flood.rs", 1)).admit(200_000_000), Some(100_000 - reported));
    }
}
