//! States, replies and queries with their types erased, so that the event loop is generic only over
//! the state machine.

use std::any::Any;
use std::fmt::{self, Debug};
use std::rc::Rc;

/// Maximum number of characters of a value in a failure report.
const SHOWN_CHARS_MAX: usize = 400;

trait Comparable: Any + Debug {
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<T: Any + Debug + PartialEq> Comparable for T {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

/// A value of the application that can be compared and printed.
#[derive(Clone)]
pub struct Value(Rc<dyn Comparable>);

impl Value {
    pub fn new(value: impl Any + Debug + PartialEq) -> Value {
        Value(Rc::new(value))
    }

    pub fn get<T: Any>(&self) -> &T {
        let value: &dyn Any = &*self.0;
        value.downcast_ref().expect("the builders' type parameters keep the types consistent")
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        self.0.equals(&*other.0 as &dyn Any)
    }
}

impl Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Formats a value, and truncates it if it is long.
pub fn brief(value: &dyn Debug) -> String {
    excerpt(&format!("{value:?}"), 0)
}

/// Formats two labeled values on a line each. Long values are truncated to the part around their
/// first difference.
pub fn contrast(first: (&str, &Value), second: (&str, &Value)) -> String {
    let (a, b) = (format!("{:?}", first.1), format!("{:?}", second.1));
    let common = a.chars().zip(b.chars()).take_while(|(a, b)| a == b).count();
    let from = common.saturating_sub(SHOWN_CHARS_MAX / 2);
    let width = first.0.len().max(second.0.len()) + 1;
    let line =
        |label, text| format!("\n    {:width$} {}", format!("{label}:"), excerpt(text, from));
    line(first.0, &a) + &line(second.0, &b)
}

fn excerpt(text: &str, from: usize) -> String {
    let mut chars = text.chars().skip(from);
    let shown: String = chars.by_ref().take(SHOWN_CHARS_MAX).collect();
    let dots = |is_cut| if is_cut { "…" } else { "" };
    format!("{}{shown}{}", dots(from > 0), dots(chars.next().is_some()))
}
