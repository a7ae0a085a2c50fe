//! States, replies and queries with their types erased, so that the world is compiled once.

use std::any::Any;
use std::fmt::{self, Debug};
use std::rc::Rc;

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
        typed(&*self.0)
    }
}

pub fn typed<T: Any>(value: &dyn Any) -> &T {
    value.downcast_ref().expect("the builders' type parameters keep the types consistent")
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
