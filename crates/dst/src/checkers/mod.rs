//! The checkers for the user's state machine. The checkers for Raft itself are in `kit::raft`.

pub mod history;
pub mod reference;
