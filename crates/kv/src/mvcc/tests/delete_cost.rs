//! Tests of the estimated disk space for deletions.

use super::*;

#[test]
fn counting_stops_just_above_the_limit_but_not_before_the_second_key() {
    let mut fixture = Fixture::new();
    fixture.grant(1).unwrap();
    (0..100).for_each(|key| _ = fixture.ok(put_leased(&format!("k{key:02}"), "v", 1)));
    let delete = DeleteRangeRequest { range: range("k", "l"), prev_kv: false };
    let revoke = Command::LeaseRevoke { ids: vec![LeaseId(1)], leader: None };
    for command in [Command::DeleteRange(delete), revoke] {
        let deletion = Deletion::of(&command).unwrap();
        let cost = |limit| fixture.keyspace.delete_cost(&deletion, limit).unwrap();
        let whole = cost(u64::MAX);
        assert_eq!((whole.keys, whole.keys_in_half), (100, 100));
        let two = cost(0);
        assert_eq!((two.keys, two.keys_in_half), (2, 0));
        assert_eq!([two.bytes - 1, two.bytes].map(|limit| cost(limit).keys), [2, 3]);
        assert_eq!(cost(2 * two.bytes).keys_in_half, 2);
    }
}
