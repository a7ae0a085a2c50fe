//! Changes of the cluster's membership, and each member's own entry in it.

mod changes;
mod following;
mod publication;

pub use changes::Membership;
pub use following::{Departure, departure, promotes_empty_learner, staying_voters, votes_in};
pub use publication::Publication;
