//! The checkers of the user's state machine. Those of Raft itself are in `kit::raft`.

pub mod history;
pub mod reference;
