//! Adds up and compares the load of clients, in the same way for the server and the tools.

use crate::proto::quorate::Client;

/// For the order, this many bytes weigh as much as a request.
const BYTES_PER_REQUEST: f64 = 4_096.0;
/// And this many watchers or leases as much as a request each second.
const HELD_PER_REQUEST: f64 = 10.0;

impl Client {
    pub fn add(&mut self, more: &Client) {
        self.requests += more.requests;
        self.bytes += more.bytes;
        self.requests_per_second += more.requests_per_second;
        self.bytes_per_second += more.bytes_per_second;
        self.watches += more.watches;
        self.leases += more.leases;
    }

    pub fn weight(&self) -> f64 {
        self.requests_per_second
            + self.bytes_per_second / BYTES_PER_REQUEST
            + (self.watches + self.leases) as f64 / HELD_PER_REQUEST
    }
}
