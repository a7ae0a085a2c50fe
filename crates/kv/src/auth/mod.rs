//! Users, roles and permissions: etcd's RBAC as replicated state.
//!
//! ```text
//!   AuthCommand ──▶ AuthState::apply ──▶ AuthDone { reply, rows to store, tokens }   (in log order)
//!   Caller + request ──▶ AuthState::check_* ──▶ Ok or an error               (on apply and on reads)
//! ```
//!
//! The same commands in the same order give the same users, roles, revision and errors on every
//! member. A check depends only on this state, the caller and the request, and covers nested
//! transactions at every depth. A single-key permission covers only that key, for ranges and
//! watches alike. Adjacent permissions merge into one range, as in etcd.
//!
//! The auth revision starts at 1. It increases with every change to a user or role, and when auth
//! is disabled (but not when it is enabled). A caller that was identified at an older revision is
//! rejected, so revoking a permission also affects requests that are already in flight.
//!
//! Out of scope: passwords (hashes are opaque here), tokens and their lifetimes, connections, and
//! where the rows are stored.
//!
//! Read first: `state`, then `check`.

mod check;
mod rights;
mod state;

#[cfg(test)]
mod tests;

pub use check::Need;
pub use state::{AuthDone, AuthState, User};
