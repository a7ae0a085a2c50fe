//! The history, reverts, the space and the clients in the console, at a phone's width and with the keyboard.

use super::browser::Browser;
use super::faults::run;
use crate::harness::Cluster;
use crate::http_client::HttpClient;
use quorate_requires::requires;
use serde_json::{Value, json};

#[requires(quorate, chromedriver)]
#[test]
fn an_incident_is_resolved_with_the_keyboard() {
    let browser = Browser::open();
    let cluster = Cluster::start("console-incident", 1, &[]);
    let member = &cluster.members[0];
    member.wait_for_log(&["raised the cluster version"]);
    for line in [
        "put config/a 1",
        "put config/b 2",
        "put other/c 3",
        "del config/ --prefix",
        "put config/b later",
    ] {
        run(member, line);
    }

    browser.visit(&member.client(), "#space");
    let du: Value = run(member, "du --depth=1 -w json").parse().unwrap();
    let config = &du["prefixes"][0];
    browser.shows(&[&format!(
        "config/\t{}\t{} B\t{} B",
        config["keys"], config["bytes"], config["history_bytes"]
    )]);

    browser.reach_by_keyboard("history");
    browser.shows(&["config/a deleted", "from 127.0.0.1:"]);
    browser.reach_by_keyboard("Revert to before this");
    browser.shows(&["New keys that are deleted: 1"]);
    browser.reach_by_keyboard("Close");
    browser
        .run("document.querySelectorAll('.history > li')[1].querySelector('button').focus()", &[]);
    browser.press("\n");
    browser.shows(&["Deleted keys that come back: 1", "Keys that have changed again, and stay: 1"]);
    browser.screenshot("history");

    browser.reach_by_keyboard("Revert");
    browser.reach_by_keyboard("Revert them");
    browser.shows(&["Keys reverted: 1"]);
    assert_eq!(run(member, "get config/ --prefix"), "config/a\n1\nconfig/b\nlater\n");

    browser.click("clients");
    browser.click("Limit");
    browser.fill("input[name=requests]", "5000");
    browser.click("Set the limit");
    browser.shows(&["address 127.0.0.1: 5,000 requests per second"]);
    browser.click("Remove");
    browser.click("Remove the limit");
    browser.shows(&["Removed the limit"]);
    browser.click("Disconnect");
    browser.click("Disconnect them");
    browser.shows(&["Closed "]);

    let phone = json!({ "width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": false });
    browser.request(
        "/goog/cdp/execute",
        &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": phone }),
    );
    for tab in
        ["cluster", "keyspaces", "keys", "history", "watch", "space", "clients", "users", "backups"]
    {
        browser.click(tab);
        browser.shows(&["In default"]);
        browser.lacks("Loading");
        let fits =
            "const page = document.documentElement; return page.scrollWidth <= page.clientWidth";
        assert_eq!(browser.run(fits, &[]), true, "{tab}");
        browser.screenshot(&format!("phone-{tab}"));
    }
}

#[requires(quorate, chromedriver)]
#[test]
fn the_pages_of_the_history_show_each_revision_once() {
    let browser = Browser::open();
    let cluster = Cluster::start("console-pages", 1, &[]);
    let member = &cluster.members[0];
    let client = HttpClient::new(&member.client());
    for _ in 2..=61 {
        assert_eq!(client.request("POST", "/v3/kv/put", r#"{"key":"aw=="}"#).status, 200);
    }

    let shown = "return [...document.querySelectorAll('.history > li > b')].map((it) => Number(it.innerText))";
    let expect = |oldest: u64, newest: u64| {
        browser.shows(&[&format!("Up to revision {newest}.")]);
        assert_eq!(browser.run(shown, &[]), json!(Vec::from_iter((oldest..=newest).rev())));
    };
    browser.visit(&member.client(), "#history");
    expect(12, 61);
    browser.click("Earlier changes");
    expect(2, 11);
}

#[requires(quorate, chromedriver)]
#[test]
fn a_revert_overwrites_only_what_its_preview_has_seen() {
    let browser = Browser::open();
    let cluster = Cluster::start("console-overwrite", 1, &[]);
    let member = &cluster.members[0];
    member.wait_for_log(&["raised the cluster version"]);
    let long = "x".repeat(10_000);
    for line in ["put a 1", "put b 1", "del a c", "put a seen"] {
        run(member, line);
    }
    ["1", "2"].iter().for_each(|end| drop(run(member, &format!("put long {long}{end}"))));

    browser.visit(&member.client(), "#history");
    browser.shows(&["Up to revision 7."]);
    browser.run("document.querySelector('.history summary').click()", &[]);
    browser.shows(&["[9,900 equal characters]"]);

    browser
        .run("document.querySelectorAll('.history > li')[3].querySelector('button').click()", &[]);
    browser.shows(&["Also overwrite"]);
    browser.run("document.querySelector('.revert input').click()", &[]);
    browser.shows(&["Keys that get their earlier value: 1"]);
    run(member, "put b unseen");
    browser.click("Revert");
    browser.click("Revert them");
    browser.shows(&["Keys reverted: 1"]);
    assert_eq!(run(member, "get a c"), "a\n1\nb\nunseen\n");
}
