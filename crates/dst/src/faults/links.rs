//! The links that each kind of partition cuts, in every tier.

use super::{Act, Fault};

type IsCut = Box<dyn Fn(usize, usize) -> bool>;

impl Act {
    /// If this action is a partition of `n` members, returns its fault and the directed links that it cuts.
    pub fn cut_links(
        &self,
        n: usize,
        leader: Option<usize>,
    ) -> Option<(Fault, Vec<(usize, usize)>)> {
        let (fault, is_cut): (Fault, IsCut) = match *self {
            Act::Partition { side } => (Fault::Partition, Box::new(sides(side))),
            Act::OneWay { from, to } => (Fault::OneWay, Box::new(move |a, b| (a, b) == (from, to))),
            Act::IsolateLeader => (Fault::IsolateLeader, Box::new(sides(1 << leader?))),
            Act::Minority { draw } => (Fault::Minority, Box::new(minority(n, leader, draw))),
            Act::Bridge { middle, side } => {
                (Fault::Bridge, Box::new(bridge(n, middle, side.is_multiple_of(2))))
            }
            Act::Ring => (Fault::Ring, Box::new(ring(n))),
            _ => return None,
        };

        let links = (0..n).flat_map(|a| (0..n).map(move |b| (a, b)));
        Some((fault, links.filter(|&(a, b)| a != b && is_cut(a, b)).collect()))
    }
}

/// Returns a largest set of the `members` in which every link `is_open`.
pub fn largest_clique(members: &[usize], is_open: impl Fn(usize, usize) -> bool) -> Vec<usize> {
    let subset = |bits: usize| {
        let chosen = members.iter().enumerate().filter(|(at, _)| bits >> at & 1 == 1);
        Vec::from_iter(chosen.map(|(_, member)| *member))
    };
    let is_clique =
        |set: &Vec<usize>| set.iter().all(|a| set.iter().all(|b| a == b || is_open(*a, *b)));
    (0..1 << members.len()).map(subset).filter(is_clique).max_by_key(Vec::len).unwrap_or_default()
}

/// Separates a minority from the rest. Half of the time it includes the leader.
fn minority(n: usize, leader: Option<usize>, draw: u64) -> impl Fn(usize, usize) -> bool {
    let size = 1 + draw as usize / 2 % ((n - 1) / 2).max(1);
    let first = leader.filter(|_| draw.is_multiple_of(2)).unwrap_or((draw >> 32) as usize % n);
    let is_inside = move |m: usize| (m + n - first) % n < size;
    move |a, b| is_inside(a) != is_inside(b)
}

/// Separates the members whose bits are set in `side` from the others.
fn sides(side: u64) -> impl Fn(usize, usize) -> bool {
    move |a, b| (side >> a & 1) != (side >> b & 1)
}

/// Splits the cluster into two halves that are connected only through the member `middle`. With
/// three members, each half is a single member. The link between those two is then cut in both
/// directions if `mirrored` is set, and otherwise in only one.
fn bridge(n: usize, middle: usize, mirrored: bool) -> impl Fn(usize, usize) -> bool {
    let half = move |m: usize| (m + n - middle) % n > n / 2;
    move |a, b| a != middle && b != middle && (half(a) != half(b)) && (mirrored || a < b || n > 3)
}

/// Arranges the members in a ring, and leaves each connected only to its two neighbors, so that
/// each sees a different majority. With three members, all are neighbors and no link would be cut,
/// so each member instead receives only from its predecessor.
fn ring(n: usize) -> impl Fn(usize, usize) -> bool {
    move |a, b| {
        let ahead = (b + n - a) % n;
        ahead != 1 && (n <= 3 || ahead != n - 1)
    }
}
