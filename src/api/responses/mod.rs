//! Reads and encodes responses, in time slices and chunks if they are large.

pub(crate) mod chunk_stream;
pub(crate) mod large_response;
pub(crate) mod range_reads;
