//! `biased_select!` waits for the first of several futures, polling them in the order in which they
//! are written.
//!
//! `tokio::select!` does the same only with `biased;`. Without it, the order comes from a generator
//! that the simulator cannot seed, so one seed produces different runs. A lint cannot distinguish
//! the two forms, so it forbids `tokio::select!` entirely, and this macro replaces it.
//!
//! ```text
//! biased_select! {
//!     frame = reader.next() => on_frame(frame),
//!     () = clock.sleep_until(at), if armed => { ... },
//! }
//! ```
//! A branch is `pattern = future => expression,`. The comma is required, the pattern must be
//! irrefutable, and `, if condition` after the future disables the branch when false. The futures
//! are dropped before the chosen expression runs, so it may use what they borrowed, and may
//! `return`, `break` or `continue`. If all branches are disabled, the macro waits forever. A branch
//! that is always ready starves the later ones, so put stop signals first.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::Pin;
use std::task::{Context, Poll};

/// The output of a `Select`, which says which of its futures completed.
#[derive(Debug)]
pub enum Either<A, B> {
    /// The first branch completed.
    First(A),
    /// One of the remaining branches completed.
    Rest(B),
}

/// A future that polls `first`, if it is enabled, and then `rest`. `biased_select!` nests one per
/// branch.
#[derive(Debug)]
pub struct Select<'a, A, B> {
    /// Whether `first` is enabled.
    pub takes_part: bool,
    /// The future of this branch.
    pub first: Pin<&'a mut A>,
    /// The future for all branches after this one.
    pub rest: B,
}

impl<A: Future, B: Future + Unpin> Future for Select<'_, A, B> {
    type Output = Either<A::Output, B::Output>;
    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if self.takes_part
            && let Poll::Ready(value) = self.first.as_mut().poll(cx)
        {
            return Poll::Ready(Either::First(value));
        }
        Pin::new(&mut self.rest).poll(cx).map(Either::Rest)
    }
}

/// Returns a future that never completes, which ends the chain of branches.
pub fn never() -> std::future::Pending<Infallible> {
    pending()
}

/// Waits for the first of several futures, like `tokio::select!`, but always polls them in the
/// order written, so that simulated runs are reproducible. [`crate::io::select`] has the syntax.
#[macro_export]
macro_rules! biased_select {
    (@wait) => { $crate::io::select::never() };
    (@wait ($takes_part:expr, $future:expr) $($more:tt)*) => {
        $crate::io::select::Select {
            takes_part: $takes_part,
            first: ::std::pin::pin!($future),
            rest: $crate::io::biased_select!(@wait $($more)*),
        }
    };
    (@chosen $out:ident) => { match $out {} };
    (@chosen $out:ident ($pattern:pat, $then:expr) $($more:tt)*) => {
        match $out {
            $crate::io::select::Either::First($pattern) => $then,
            $crate::io::select::Either::Rest(rest) => {
                $crate::io::biased_select!(@chosen rest $($more)*)
            }
        }
    };
    ($($pattern:pat = $future:expr $(, if $condition:expr)? => $then:expr),+ $(,)?) => {{
        // A separate statement, so that the futures are dropped before the chosen branch runs.
        let out = $crate::io::biased_select!(@wait $((true $(&& $condition)?, $future))+).await;
        $crate::io::biased_select!(@chosen out $(($pattern, $then))+)
    }};
}
pub use biased_select;

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    #[tokio::test]
    async fn the_first_that_is_ready_in_written_order() {
        for _ in 0..20 {
            let chosen = biased_select! {
                () = pending() => 1,
                n = ready(2) => n,
                n = ready(3) => n,
            };
            assert_eq!(chosen, 2);
        }
    }

    #[tokio::test]
    async fn bodies_use_what_futures_borrowed_and_steer_loops() {
        async fn add(n: &mut Vec<u32>) {
            n.push(1);
        }
        let (mut list, mut rounds) = (Vec::new(), 0);
        loop {
            rounds += 1;
            biased_select! {
                () = add(&mut list), if rounds % 2 == 1 => list.push(2),
                () = ready(()), if rounds < 5 => continue,
                () = ready(()) => break,
            }
        }
        assert_eq!((rounds, list), (6, vec![1, 2, 1, 2, 1, 2]));
    }
}
