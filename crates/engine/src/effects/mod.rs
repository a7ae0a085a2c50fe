//! What the core and the workers say to each other and to their driver.
//!
//! Each of them returns [`effect::Effect`]s. An effect carries an [`action::Action`] to the core, one of
//! the [`jobs`] to a worker, or a message, an answer or an [`events::Event`] to the outside.

pub mod action;
pub(crate) mod disk_report;
pub mod effect;
pub mod events;
pub mod jobs;
