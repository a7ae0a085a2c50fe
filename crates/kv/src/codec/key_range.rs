//! Encoding of a key range, which commands and permissions share.

use crate::types::KeyRange;
use quorate_engine::codec::encoding::ByteString;
use quorate_engine::codec::table::wire_table;

wire_table! {
    struct KeyRange { key: ByteString, end: ByteString }
}
