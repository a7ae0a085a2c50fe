//! Steps of a start that do not depend on the state machine.

pub mod resolver;
pub mod set_aside;
