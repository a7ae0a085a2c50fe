//! The way back from a job to the task that has queued it.

/// Passes a job's result to the task that waits for it.
pub struct Callback<T>(Box<dyn FnOnce(T) + Send + Sync>);

impl<T> Callback<T> {
    pub(crate) fn new(callback: impl FnOnce(T) + Send + Sync + 'static) -> Callback<T> {
        Callback(Box::new(callback))
    }

    pub(crate) fn call(self, result: T) {
        self.0(result)
    }
}

impl<T> std::fmt::Debug for Callback<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Callback")
    }
}
