//! The settings that are newer than `Config`, which is a released struct and so cannot gain fields.

use super::flag_reader::FlagReader;
use super::flags::RawFlags;
use quorate_engine::io::tasks::Threads;
use quorate_engine::types::limits::{
    APPLY_THREADS_MAX, LEADER_PRIORITY_DEFAULT, LEADER_PRIORITY_MAX,
};

#[derive(Clone, Copy, Debug)]
pub struct Extras {
    pub threads: Threads,
    pub leader_priority: u8,
    pub learner_serves_clients: bool,
}

impl Default for Extras {
    fn default() -> Extras {
        Extras {
            threads: Threads::default(),
            leader_priority: LEADER_PRIORITY_DEFAULT,
            learner_serves_clients: false,
        }
    }
}

impl Extras {
    /// Reads flags that `Config::new` has validated.
    pub(crate) fn of(raw_flags: &RawFlags) -> Extras {
        Extras::read(&mut FlagReader { raw_flags, problems: Vec::new(), warnings: Vec::new() })
    }

    pub(super) fn read(flags: &mut FlagReader<'_>) -> Extras {
        let mut read = |name: &str, max: usize| {
            let number: i64 = flags.number(name, 0);
            if number > max as i64 {
                flags
                    .add_error(format!("--{name}={number} is too large: it must be at most {max}"));
            }
            number as usize
        };
        let apply = read("apply-threads", APPLY_THREADS_MAX);
        Extras {
            threads: Threads { apply },
            leader_priority: read("leader-priority", LEADER_PRIORITY_MAX.into()) as u8,
            learner_serves_clients: flags.switch("learner-serves-clients"),
        }
    }
}
