//! The server's settings. An input of one part is a configuration file. Otherwise each part is an
//! argument, or an environment variable if it begins with `ETCD_`.

use crate::input::{join, parts};
use quorate::startup::Names;
use quorate_cli::server::config::{Config, file, flag_table, flags};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

pub fn run(data: &[u8]) -> bool {
    let text = |bytes: &[u8]| OsString::from_vec(bytes.to_vec());
    let parsed = match &parts(data)[..] {
        [content] => file::parse(content).ok(),
        words => {
            let (env, args): (Vec<&[u8]>, Vec<&[u8]>) =
                words.iter().partition(|word| word.starts_with(b"ETCD_"));
            let variable = |word: &[u8]| {
                let at = word.iter().position(|byte| *byte == b'=')?;
                Some((text(&word[..at]), text(&word[at + 1..])))
            };
            flags::parse(args.into_iter().map(text), env.into_iter().filter_map(variable)).ok()
        }
    };
    let Some(raw_flags) = parsed else { return false };
    match Config::new(&raw_flags, &mut Vec::new()) {
        Ok(config) => {
            let _ = (config.location(), config.check_bootstrap(&Names::default()));
            raw_flags.problems.is_empty()
        }
        Err(error) => {
            assert!(!error.to_string().trim().is_empty(), "an error explains itself");
            false
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![
        join(["--name", "m1", "--initial-cluster=m1=http://[::1]:2380", "ETCD_LOG_LEVEL=warn"]),
        join(["--auto-compaction-retention=1h30m", "--quota-backend-bytes=0x1000000"]),
        join(["--auth-token=jwt,sign-method=HS256,priv-key=k,ttl=5m", "--cors=*"]),
        b"name: &n m1\ndata-dir: *n\nheartbeat-interval: 50\nlog-outputs: [stderr]\n\
          client-transport-security:\n  auto-tls: no\n  <<: {client-cert-auth: false}\n"
            .to_vec(),
        br#"{"name": "m1", "election-timeout": 2e3, "pre-vote": true}"#.to_vec(),
    ];
    // Show the fuzzer the name and the default of every flag.
    for flag in flag_table::flags().filter(|flag| !flag.default.is_empty()) {
        let seed = join([format!("--{}={}", flag.name, flag.default), "--pre-vote".to_string()]);
        seeds.extend(run(&seed).then_some(seed));
    }
    seeds
}
