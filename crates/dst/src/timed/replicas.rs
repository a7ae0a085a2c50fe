//! Follows the replicas' roles and publications, as every tier's steps show them.

use super::{Demand, Request, RequestEnd, TimeChecker};
use crate::kit::raft::Checked;
use quorate_engine::types::{GroupId, LogIndex};

impl TimeChecker {
    /// Records the term in which `member` leads `group`, or that it does not.
    pub fn on_role(
        &mut self,
        now_us: u64,
        group: GroupId,
        member: usize,
        term: Option<u64>,
    ) -> Checked {
        let leading = self.leading.entry(group).or_default();
        match term {
            Some(term) => leading.insert(member, term),
            None => leading.remove(&member),
        };
        self.review_leader(now_us, group)
    }

    fn review_leader(&mut self, now_us: u64, group: GroupId) -> Checked {
        let leader = self.leading[&group].iter().map(|(member, term)| (*term, *member)).max();
        self.on_leader(now_us, group, leader)
    }

    /// Records that the process of `member` has ended.
    pub fn on_exit(&mut self, member: usize) {
        self.leading.values_mut().for_each(|leading| _ = leading.remove(&member));
    }

    /// Forgets the replicas that have left `member`.
    pub fn retain_replicas(&mut self, member: usize, is_hosted: impl Fn(GroupId) -> bool) {
        self.unpublished.retain(|(group, at), _| *at != member || is_hosted(*group));
        for (group, leading) in &mut self.leading {
            leading.retain(|at, _| *at != member || is_hosted(*group));
        }
    }

    pub fn on_commit(&mut self, now_us: u64, group: GroupId, member: usize, index: LogIndex) {
        self.unpublished.entry((group, member)).or_default().push_back((index, now_us));
    }

    /// Checks how long the entries up to `index` have taken to become visible on `member`.
    pub fn on_publication(
        &mut self,
        now_us: u64,
        group: GroupId,
        member: usize,
        index: LogIndex,
    ) -> Checked {
        let is_published = |(oldest, _): &mut (LogIndex, u64)| *oldest <= index;
        while let Some(entries) = self.unpublished.get_mut(&(group, member))
            && let Some(entry) = entries.pop_front_if(is_published)
        {
            self.check_request(&publication(group, member, entry, now_us, RequestEnd::Served))?;
        }
        Ok(())
    }

    /// Checks the elections and publications that are still to come. Call it at short intervals.
    pub fn check_overdue(&mut self, now_us: u64) -> Checked {
        // An absence decides whether a leader counts, and can end without any step.
        for group in Vec::from_iter(self.leading.keys().copied()) {
            self.review_leader(now_us, group)?;
        }
        self.check_vacancies(now_us)?;

        for (&(group, member), entries) in &self.unpublished {
            if let Some(&oldest) = entries.front() {
                let end = RequestEnd::Unanswered;
                self.check_request(&publication(group, member, oldest, now_us, end))?;
            }
        }
        Ok(())
    }
}

fn publication(
    group: GroupId,
    member: usize,
    (index, began_us): (LogIndex, u64),
    ended_us: u64,
    end: RequestEnd,
) -> Request {
    let what = format!("the publication of index {index}");
    let demands = vec![Demand::Event];
    Request { what, group, member, demands, began_us, ended_us, end, stages: Vec::new() }
}
