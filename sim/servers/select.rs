//! A biased select over two futures, which always polls the first one first.

use quorate_engine::io::select::{Either, Select};
use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::pin;

/// The output of whichever future finished first.
pub enum First<A, B> {
    A(A),
    B(B),
}

pub async fn race<A: Future, B: Future>(a: A, b: B) -> First<A::Output, B::Output> {
    let (a, b) = (pin!(a), pin!(b));
    let never = pending::<Infallible>();
    let rest = Select { takes_part: true, first: b, rest: never };
    match (Select { takes_part: true, first: a, rest }).await {
        Either::First(a) => First::A(a),
        Either::Rest(Either::First(b)) => First::B(b),
        Either::Rest(Either::Rest(never)) => match never {},
    }
}
