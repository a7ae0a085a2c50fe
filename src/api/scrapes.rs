//! Lets requests for `/metrics` share the work of writing the page.
//!
//! Anybody may ask for it, and it takes milliseconds without a break. A request gets only a page that was
//! begun after its arrival, so sharing makes no figure older.

use bytes::Bytes;
use quorate_engine::io::{Clock, Mono};
use quorate_engine::runtime::shared::lock;
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;

/// The requests for one kind of page.
#[derive(Debug, Default)]
pub(crate) struct Scrapes(Mutex<NextPage>);

#[derive(Debug, Default)]
struct NextPage {
    text: Arc<OnceCell<Bytes>>,
    /// After a page, the thread does other work for as long as that has taken.
    not_before: Mono,
}

impl Scrapes {
    pub(crate) async fn page(&self, clock: &dyn Clock, write: impl FnOnce() -> String) -> Bytes {
        let text = lock(&self.0).text.clone();
        let write_when_due = async || {
            let not_before = lock(&self.0).not_before;
            if clock.now() < not_before {
                clock.sleep_until(not_before).await;
            }

            lock(&self.0).text = Arc::default();
            let began = clock.now();
            let page = write();
            lock(&self.0).not_before = clock.now() + clock.now().since(began);
            page.into()
        };
        text.get_or_init(write_when_due).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;
    use quorate_engine::io::BoxFuture;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    /// Its time is the number of pages that have been written, and a sleep ends at its second poll.
    #[derive(Default)]
    struct Pages(AtomicU64);

    impl Clock for Pages {
        fn now(&self) -> Mono {
            Mono(self.0.load(Relaxed))
        }

        fn wall_ms(&self) -> u64 {
            0
        }

        fn sleep_until(&self, _: Mono) -> BoxFuture<()> {
            Box::pin(tokio::task::yield_now())
        }
    }

    #[tokio::test]
    async fn waiting_requests_share_a_page_that_is_newer_than_they_are() {
        let (scrapes, pages) = (Scrapes::default(), Pages::default());
        let scrape = || scrapes.page(&pages, || pages.0.fetch_add(1, Relaxed).to_string());
        assert_eq!(scrape().await, "0");

        assert_eq!(scrape().now_or_never(), None, "this request is cancelled");
        let answers = futures_util::future::join_all([scrape(), scrape(), scrape()]).await;
        assert_eq!(answers, ["1"; 3]);
        assert_eq!(scrape().await, "2");
    }
}
