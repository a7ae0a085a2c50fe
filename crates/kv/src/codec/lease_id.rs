//! Lets a lease ID have any of the encodings of a signed or an unsigned number.

use crate::types::LeaseId;
use quorate_engine::codec::encoding::Number;

impl Number<i64> for LeaseId {
    fn new(number: i64) -> LeaseId {
        LeaseId(number)
    }
    fn get(&self) -> i64 {
        self.0
    }
}

impl Number<u64> for LeaseId {
    fn new(number: u64) -> LeaseId {
        LeaseId(number as i64)
    }
    fn get(&self) -> u64 {
        self.0 as u64
    }
}
