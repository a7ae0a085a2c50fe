//! Copies the members' log output into the event log of a verbose run. No checker reads it.

use super::run_state::Recorder;
use std::fmt;
use std::fmt::Write as _;
use std::sync::Arc;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber, span};

/// The `tracing` subscriber that replaces the server's logger on a seed's thread.
pub struct Log(pub Arc<Recorder>);

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO && metadata.target().starts_with("quorate")
    }
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}

    fn event(&self, event: &Event<'_>) {
        self.0.note(|| {
            let mut line = Line::default();
            event.record(&mut line);

            let who = self.0.running_machine().map_or_else(|| "-".to_owned(), |it| it.to_string());
            format!("{who} logs {}: {}{}", event.metadata().level(), line.message, line.fields)
        });
    }
}

/// A log event formatted as one line.
#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = if field.name() == "message" {
            write!(self.message, "{value:?}")
        } else {
            write!(self.fields, " {}={value:?}", field.name())
        };
    }
}
