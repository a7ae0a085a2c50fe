//! Who leads each group: when a leader counts as lost, who campaigns first, and to whom a leader hands
//! over.

mod candidacies;
mod elections;
mod outages;
mod requests;
mod transfers;

pub use candidacies::Candidacies;
pub use transfers::Transfers;

#[derive(Debug, Default)]
pub struct Leadership {
    pub candidacies: Candidacies,
    pub transfers: Transfers,
    pub requests: requests::Requests,
    pub outages: outages::Outages,
}
