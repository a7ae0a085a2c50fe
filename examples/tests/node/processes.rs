//! Runs each example as three processes, and kills them with SIGKILL.

use crate::service::Service;

#[test]
fn the_bank_survives_kills() {
    let mut bank = Service::start("bank", env!("CARGO_BIN_EXE_bank"));
    // `ask` may repeat a request that was applied, so only the order of the balances is certain.
    let number = |bank: &Service, member, line| bank.ask(member, line).parse::<u64>().unwrap();
    let first = number(&bank, 0, "add alice 100");
    assert!(first >= 100);
    assert_eq!(bank.ask(2, "add alice -100000"), "error: balance out of range");
    assert!(bank.ask(0, "steal alice").starts_with("error: expected"));

    bank.kill(0);
    let second = number(&bank, 1, "add alice 25");
    assert!(second >= first + 25);
    bank.spawn(0);
    assert_eq!(number(&bank, 0, "get alice"), second);

    (0..3).for_each(|member| bank.kill(member));
    (0..3).for_each(|member| bank.spawn(member));
    (0..3).for_each(|member| assert_eq!(number(&bank, member, "get alice"), second));
}

#[test]
fn the_sharded_store_survives_kills() {
    let mut store = Service::start("sharded-kv", env!("CARGO_BIN_EXE_sharded-kv"));
    let put = |store: &Service, member, key| {
        let previous = store.ask(member, &format!("put key-{key} number {key}"));
        // The key is new, so it normally has no previous value. But `ask` may retry a put that was
        // already applied, and then the previous value is the one that this put wrote.
        assert!(previous == "none" || previous == format!("value number {key}"), "{previous}");
    };
    (0..60).for_each(|key| put(&store, key % 3, key));
    store.kill(2);
    (60..90).for_each(|key| put(&store, key % 2, key));
    assert!(!store.ask(0, "delete key-0").starts_with("error"));
    store.spawn(2);
    for member in 0..3 {
        assert_eq!(store.ask(member, "get key-0"), "none");
        for key in 1..90 {
            assert_eq!(store.ask(member, &format!("get key-{key}")), format!("value number {key}"));
        }
    }
}

#[test]
fn the_accounts_keep_their_total_through_kills() {
    let mut service = Service::start("accounts", env!("CARGO_BIN_EXE_accounts"));
    let total = |service: &Service| service.ask(0, "total").parse::<u64>().unwrap();
    for account in 0..8 {
        service.ask(0, &format!("deposit {account} 1000"));
    }
    // `ask` may repeat a deposit.
    let before = total(&service);
    assert!(before >= 8_000);

    // Each kill meets transfers of which some are debited and not yet credited.
    for victims in [&[0][..], &[1, 2], &[0, 1, 2]] {
        (0..3).for_each(|member| _ = service.ask(member, "total"));
        let transfer = |number: usize| format!("transfer {} {} 1", number % 8, number * 3 % 7);
        let lines = Vec::from_iter((0..200).map(transfer)).join("\n");
        let mut clients =
            Vec::from_iter((0..3).map(|member| service.begin(member, &lines).unwrap()));
        clients[0].nth(10);

        victims.iter().for_each(|member| service.kill(*member));
        victims.iter().for_each(|member| service.spawn(*member));
        clients.into_iter().for_each(|replies| _ = replies.take(189).map_while(Result::ok).count());
    }

    let is_whole = || Some(total(&service)).filter(|total| *total == before).ok_or("another total");
    crate::temporary::WAIT.until("the total is back", is_whole);
}
