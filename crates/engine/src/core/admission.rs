//! The result of the checks that a state machine's extension (`CoreHooks`) runs on a command before
//! the core proposes it.

/// The result of the checks that a state machine's extension (`CoreHooks`) runs on a command before
/// the command is proposed.
#[derive(Debug)]
pub struct Admission<E> {
    /// Estimated bytes that the command adds to the store.
    pub growth: u64,
    /// The error to refuse the command with, if any. If the command is also too large,
    /// `RequestTooLarge` takes precedence.
    pub refusal: Option<E>,
    /// Whether the command adds data that no quota counts, as creating a group does. Such a command
    /// is refused only when almost no disk space is left (`Core::is_disk_exhausted`).
    pub adds_metadata: bool,
    /// Whether the command may exceed `CoreConfig::request_bytes_max`.
    pub may_be_oversized: bool,
    /// Whether the encoded command is certain to decode, so that the core can skip its trial
    /// decoding.
    pub is_decodable: bool,
}

impl<E> Default for Admission<E> {
    fn default() -> Admission<E> {
        Admission {
            growth: 0,
            refusal: None,
            adds_metadata: false,
            may_be_oversized: false,
            is_decodable: false,
        }
    }
}
