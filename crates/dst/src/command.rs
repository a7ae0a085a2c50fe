//! An application's commands with their type erased.

use crate::kit::difference::brief;
use crate::kit::invariants::Violation;
use quorate_engine::managed::Command;
use quorate_engine::{Bytes, decode, encode};
use serde::{Serialize, de::DeserializeOwned};
use std::any::Any;
use std::cell::Cell;
use std::fmt::{self, Debug};

/// A command as the workload has generated it.
pub struct Generated {
    pub original: Box<dyn Any>,
    pub description: String,
    pub version: u32,
    pub encoded: Result<Bytes, Violation>,
}

impl Generated {
    pub fn new<C: Any + Debug + Serialize + DeserializeOwned>(
        version: u32,
        command: C,
    ) -> Generated {
        let (bytes, description) = (encode(&command), brief(&command));
        let encoded = decode::<C>(&bytes).map(|_| bytes.into()).map_err(|error| Violation {
            rule: "command-encoding",
            detail: format!("the command {description} does not survive postcard: {error}"),
        });
        Generated { original: Box::new(command), description, version, encoded }
    }
}

/// Prints an encoded command.
pub type Printer = fn(&[u8], &mut fmt::Formatter<'_>) -> fmt::Result;

pub fn print<C: Debug + DeserializeOwned>(bytes: &[u8], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match decode::<C>(bytes) {
        Ok(command) => command.fmt(f),
        Err(_) => write!(f, "{} bytes", bytes.len()),
    }
}

thread_local! {
    /// The printer of the run on this thread. A trace's `Describer` has no state that could hold it.
    pub static PRINTER: Cell<Printer> = const { Cell::new(print::<()>) };
}

/// Returns a logged command in a form that prints as the application's does.
pub fn shown(command: &Command) -> impl Debug {
    let show = |bytes: &Bytes| {
        let bytes = bytes.clone();
        fmt::from_fn(move |f| PRINTER.get()(&bytes, f))
    };
    Command { stamp: command.stamp, operation: command.operation.map(show) }
}

pub fn describe(command: &Command) -> String {
    brief(&shown(command))
}
