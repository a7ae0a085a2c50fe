//! What the server and the tools share: argument parsing, output formats, help and DNS lookups.

#[macro_use]
pub(crate) mod terminal;

pub(crate) mod dns_srv;
pub(crate) mod format;
pub(crate) mod go_duration;
pub(crate) mod go_number;
pub(crate) mod go_quote;
pub(crate) mod help_examples;
pub(crate) mod normalize_args;
pub(crate) mod parse_args;
pub(crate) mod progress;
