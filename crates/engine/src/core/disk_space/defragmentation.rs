//! An operator's request to defragment the store.

use crate::core::action::Token;

/// The request that is waiting for the running defragmentation.
#[derive(Debug, Default)]
pub struct Defragmentation(Option<Token>);

impl Defragmentation {
    /// Registers the request, unless another is running. Returns whether it has.
    pub fn begin(&mut self, token: Token) -> bool {
        let is_idle = self.0.is_none();
        self.0.get_or_insert(token);
        is_idle
    }

    pub fn end(&mut self) -> Option<Token> {
        self.0.take()
    }
}
