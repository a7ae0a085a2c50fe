//! Finds the delays that keep coming back, whether or not the other members have them too.

use crate::core::facts::Facts;
use crate::types::health::Symptom;
use std::collections::{BTreeMap, BTreeSet};

/// A symptom recurs if it has shown twice within this many election timeouts.
const MEMORY_ELECTIONS: u64 = 15;

#[derive(Debug, Default)]
pub struct Symptoms(BTreeMap<Symptom, Sightings>);

/// The last two times at which a symptom has shown. They are at least an election timeout apart.
#[derive(Debug)]
struct Sightings {
    earlier_ms: Option<u64>,
    latest_ms: u64,
}

impl Symptoms {
    pub fn record(&mut self, facts: &Facts, symptom: Symptom) {
        let first = Sightings { earlier_ms: None, latest_ms: facts.now_ms };
        let seen = self.0.entry(symptom).or_insert(first);
        if facts.now_ms >= seen.latest_ms + facts.election_ms() {
            *seen = Sightings { earlier_ms: Some(seen.latest_ms), latest_ms: facts.now_ms };
        }
    }

    pub fn recurring(&mut self, facts: &Facts) -> BTreeSet<Symptom> {
        let is_recent = |at_ms: u64| facts.now_ms < at_ms + MEMORY_ELECTIONS * facts.election_ms();
        self.0.retain(|_, seen| is_recent(seen.latest_ms));

        let recurring = self.0.iter().filter(|(_, seen)| seen.earlier_ms.is_some_and(is_recent));
        recurring.map(|(symptom, _)| *symptom).collect()
    }
}
