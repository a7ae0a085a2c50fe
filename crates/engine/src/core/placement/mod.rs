//! A member's part in placing groups on a chosen set of members.

mod comparison;
mod mover;
mod moves;
mod weights;

pub use mover::MoveStep;
pub use moves::Moves;
pub use weights::Weights;
