//! The error type of reads and of the steps that apply a command.

use crate::types::{ApiError, StorageError};

/// Why a request failed: it was rejected, or storage failed.
#[derive(Debug)]
pub enum ReadError {
    Api(ApiError),
    Storage(StorageError),
}

impl From<ApiError> for ReadError {
    fn from(error: ApiError) -> ReadError {
        ReadError::Api(error)
    }
}

impl From<StorageError> for ReadError {
    fn from(error: StorageError) -> ReadError {
        ReadError::Storage(error)
    }
}
