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

/// Returns the async runtime of a tool, which runs on the calling thread.
pub(crate) fn tool_runtime() -> Result<tokio::runtime::Runtime, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| format!("cannot start the async runtime: {error}"))
}
