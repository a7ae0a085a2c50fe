//! Finds a request's headers.

use tonic::codegen::http::{HeaderMap, HeaderValue};

/// Returns the values of the header `name`, which must be in lower case. A request has few headers,
/// and comparing them costs much less than `HeaderMap::get`, which validates and hashes `name`.
pub fn values<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a HeaderValue> {
    headers.iter().filter(move |(key, _)| key.as_str() == name).map(|(_, value)| value)
}

/// Returns the first of `values`.
pub fn first<'a>(headers: &'a HeaderMap, name: &'a str) -> Option<&'a HeaderValue> {
    values(headers, name).next()
}
