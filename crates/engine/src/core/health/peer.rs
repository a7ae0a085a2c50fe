//! What a member knows of one peer's health, and of the link to it.
//!
//! A link's delay is the time by which a report takes longer than the one before it. Distance adds the
//! same to each, so it does not count, and the clocks need not agree.

use super::comparison::{has_hung, slower_by};
use super::window::Window;
use crate::core::facts::Facts;
use crate::multiraft::wire::{Delays, HealthReport, Shortfall};
use crate::types::NodeId;
use crate::types::health::Resource;

/// The delay of a link that is silent now. It clearly exceeds that of any link that works.
pub const SILENT_MS: u64 = 3_600_000;
/// A peer that has just started has had no time to be slow. So it must have reported for this many
/// election timeouts before it counts as faster.
const PROBATION_ELECTIONS: u64 = 2;

#[derive(Debug)]
pub struct Peer {
    report: Option<HealthReport>,
    /// What came with the latest report.
    pub shortfall: Shortfall,
    /// What has come for the next report.
    pub next_shortfall: Shortfall,
    /// When the latest report arrived, or since when one is expected.
    heard_ms: u64,
    /// Since when the reports have arrived without a silence.
    steady_since_ms: u64,
    /// Since when the peer has sent its reports without a gap, however late they have arrived.
    running_since_ms: u64,
    inbound: Window,
    /// In what the peer is clearly faster than this member, and since when it is.
    lead: Option<(Resource, u64)>,
}

impl Peer {
    pub fn new(now_ms: u64) -> Peer {
        Peer {
            report: None,
            shortfall: Shortfall::default(),
            next_shortfall: Shortfall::default(),
            heard_ms: now_ms,
            steady_since_ms: now_ms,
            running_since_ms: now_ms,
            inbound: Window::default(),
            lead: None,
        }
    }

    /// Returns how late the report is.
    pub fn on_report(&mut self, facts: &Facts, report: HealthReport) -> u64 {
        if self.current_report(facts).is_none() {
            self.steady_since_ms = facts.now_ms;
        }

        let apart_ms = self.ms_between_reports(&report);
        if apart_ms.is_none_or(|ms| ms >= facts.election_ms()) {
            self.running_since_ms = facts.now_ms;
        }

        let late_ms = apart_ms.map_or(0, |ms| self.silence_ms(facts).saturating_sub(ms));
        self.inbound.record(facts, late_ms.min(facts.election_ms()));

        self.heard_ms = facts.now_ms;
        self.report = Some(report);
        self.shortfall = std::mem::take(&mut self.next_shortfall);
        late_ms
    }

    /// Returns whether the peer, which is `id`, has stood still for an election timeout before it sent `next`.
    /// A connection that has not broken loses no report.
    pub fn has_stood_still(&self, facts: &Facts, id: NodeId, next: &HealthReport) -> bool {
        let has_gap = self.ms_between_reports(next).is_some_and(|ms| ms >= facts.election_ms());
        has_gap && facts.peers.connected_since(id).is_none_or(|since_ms| since_ms <= self.heard_ms)
    }

    /// The clock of a new process can be anywhere, which at worst makes one report look late.
    fn ms_between_reports(&self, next: &HealthReport) -> Option<u64> {
        next.sent_ms.checked_sub(self.report.as_ref()?.sent_ms)
    }

    fn silence_ms(&self, facts: &Facts) -> u64 {
        facts.now_ms - self.heard_ms
    }

    pub fn current_report(&self, facts: &Facts) -> Option<&HealthReport> {
        self.report.as_ref().filter(|_| self.silence_ms(facts) < facts.election_ms())
    }

    /// Returns the peer's clock, less the time that its latest report took to arrive.
    pub fn echo_ms(&self, facts: &Facts) -> u64 {
        self.report
            .as_ref()
            .map_or(0, |report| report.sent_ms.saturating_add(self.silence_ms(facts)))
    }

    /// Returns whether a round trip to the peer takes longer than a candidate waits for its votes.
    pub fn is_distant(&self, facts: &Facts) -> bool {
        let Some(report) = self.current_report(facts).filter(|it| it.echo_ms > 0) else {
            return false;
        };

        let round_trip_ms = self.heard_ms.saturating_sub(report.echo_ms);
        round_trip_ms + facts.config.tick_ms >= facts.election_ms()
    }

    /// Returns whether the messages between this member and the peer, which is `id`, fail in either direction.
    pub fn is_silent(&self, facts: &Facts, id: NodeId) -> bool {
        match self.current_report(facts) {
            // The first reports after an absence were sent before this member's could arrive.
            Some(report) => {
                report.inbound.repeated_ms == SILENT_MS
                    && facts.now_ms >= self.steady_since_ms + facts.election_ms()
            }
            None => !facts.is_present(id) && self.silence_ms(facts) >= facts.election_ms(),
        }
    }

    /// Returns the delays of the peer's reports.
    ///
    /// A short silence already counts as the worst delay. So if the peer is down, no member takes another
    /// for better connected merely because that one has a longer timeout.
    pub fn inbound(&self, facts: &Facts) -> Delays {
        let delays = self.inbound.delays(facts);
        match self.silence_ms(facts) {
            ms if ms >= 2 * facts.election_ms() => {
                Delays { repeated_ms: SILENT_MS, worst_ms: SILENT_MS }
            }
            ms if ms >= 3 * facts.config.tick_ms => Delays { worst_ms: SILENT_MS, ..delays },
            _ => delays,
        }
    }

    /// Returns the delays of the link to the peer, in its worse direction.
    pub fn link(&self, facts: &Facts) -> Delays {
        let inbound = self.inbound(facts);
        let outbound = self.current_report(facts).map(|it| it.inbound).unwrap_or_default();
        Delays {
            repeated_ms: inbound.repeated_ms.max(outbound.repeated_ms),
            worst_ms: inbound.worst_ms.max(outbound.worst_ms),
        }
    }

    /// Compares the peer with this member, whose report is `own`.
    pub fn compare(&mut self, facts: &Facts, own: &HealthReport) {
        let is_proven =
            facts.now_ms >= self.running_since_ms + PROBATION_ELECTIONS * facts.election_ms();
        let report = self.current_report(facts).filter(|_| is_proven);

        // Such a peer would only hand the leadership back.
        let report = report.filter(|report| !has_hung(facts, report));
        let lead = report.and_then(|report| slower_by(facts, own, report));

        let since_ms = self.lead.map_or(facts.now_ms, |(_, since_ms)| since_ms);
        self.lead = lead.map(|resource| (resource, since_ms));
    }

    pub fn has_lead(&self) -> bool {
        self.lead.is_some()
    }

    /// Returns in what the peer is faster. That must have lasted, because the reports of a fault that
    /// affects both do not arrive at the same time.
    pub fn lasting_lead(&self, facts: &Facts) -> Option<Resource> {
        let (resource, since_ms) = self.lead?;
        (facts.now_ms >= since_ms + facts.election_ms() / 2).then_some(resource)
    }
}
