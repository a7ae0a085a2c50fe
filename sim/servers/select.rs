//! Ways to abandon a future: a biased select, which polls the first of two first, and a cancellation.

use quorate_engine::io::select::{Either, Select};
use std::convert::Infallible;
use std::future::{Future, pending, poll_fn};
use std::pin::pin;
use std::task::Poll;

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

/// Drops `future` at its `nth` wait, as a caller who cancels at the worst moment would.
pub async fn cancel_at<F: Future>(mut nth: u64, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    poll_fn(|context| {
        nth -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if nth == 0 => Poll::Ready(None),
            poll => poll.map(Some),
        }
    })
    .await
}
