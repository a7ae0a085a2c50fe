//! The shapes of network partitions, in a cluster of `n` members. Each function returns a predicate
//! that tells whether the link from member `a` to member `b` is cut.

/// Separates the members whose bits are set in `side` from the others.
pub fn sides(side: u64) -> impl Fn(usize, usize) -> bool {
    move |a, b| (side >> a & 1) != (side >> b & 1)
}

/// Splits the cluster into two halves that are connected only through the member `middle`. With
/// three members, each half is a single member. The link between those two is then cut in both
/// directions if `mirrored` is set, and otherwise in only one.
pub fn bridge(n: usize, middle: usize, mirrored: bool) -> impl Fn(usize, usize) -> bool {
    let half = move |m: usize| (m + n - middle) % n > n / 2;
    move |a, b| a != middle && b != middle && (half(a) != half(b)) && (mirrored || a < b || n > 3)
}

/// Arranges the members in a ring, and leaves each connected only to its two neighbors, so that
/// each sees a different majority. With three members, all are neighbors and no link would be cut,
/// so each member instead receives only from its predecessor.
pub fn ring(n: usize) -> impl Fn(usize, usize) -> bool {
    move |a, b| {
        let ahead = (b + n - a) % n;
        ahead != 1 && (n <= 3 || ahead != n - 1)
    }
}
