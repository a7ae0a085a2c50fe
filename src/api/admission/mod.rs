//! The checks that a request must pass before it is served: authentication, deadlines and limits on
//! requests in flight.

pub mod authentication;
pub(crate) mod in_flight_limits;
pub(crate) mod metrics_access;
pub mod password;
pub(crate) mod redirect;
pub(crate) mod require_leader;
pub mod stream_rights;
pub mod tokens;
