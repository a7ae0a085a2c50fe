//! Derives from the seed who sends what, how, and to which member.

use super::requests::{Effect, Request, Target};
use super::tenants::{DEFAULT, LIMITED, POLITE, Tenants, UNLIMITED};
use crate::setting;
use quorate_raft::types::prng::Prng;
use std::fmt;
use std::time::Duration;

pub const BURST_DURATION: Duration = Duration::from_secs(1);
const SECONDS_MIN: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Habit {
    /// Sends many requests, abandons them after a moment, and begins again.
    Cancel,
    /// Sends many requests or messages on one connection without waiting, and reads the responses.
    Pipeline,
    /// Sends the next request as soon as it has a response.
    Repeat,
    /// Sends many requests, and keeps them open without reading.
    StopReading,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Grpc,
    Http1,
    Http2,
}

/// A keyspace and a user, whose name is empty without a login.
type Caller = (&'static str, &'static str);

/// What one greedy client does for `BURST_DURATION`.
pub struct Burst {
    pub name: String,
    pub habit: Habit,
    pub protocol: Protocol,
    pub request: Request,
    pub is_client_streaming: bool,
    pub address: String,
    pub headers: Vec<(&'static str, String)>,
    pub cancel_after: Duration,
    description: String,
}

pub struct Plan {
    pub seed: u64,
    /// The bursts of each second.
    pub rounds: Vec<Vec<Burst>>,
}

/// Keeps the items that the variable lists, or those that it does not list after a `-`.
fn select<T>(variable: &str, mut items: Vec<T>, name: impl Fn(&T) -> String) -> Vec<T> {
    let Ok(list) = std::env::var(variable) else { return items };
    let listed: Vec<String> = list.trim_start_matches('-').split(',').map(Into::into).collect();
    let known: Vec<String> = items.iter().map(&name).collect();
    assert!(listed.iter().all(|word| known.contains(word)), "{variable} takes {known:?}");
    items.retain(|item| listed.contains(&name(item)) != list.starts_with('-'));
    items
}

fn pick<T: Copy>(prng: &mut Prng, items: &[T]) -> T {
    items[prng.below(items.len() as u64) as usize]
}

/// Chooses a caller, who usually has the permission that the request needs.
fn caller(prng: &mut Prng, effect: Effect) -> Caller {
    let anonymous = [(DEFAULT, ""), (POLITE, ""), (UNLIMITED, "")];
    let (tenant, is_anonymous) = (pick(prng, &[UNLIMITED, LIMITED]), prng.chance(1, 6));
    let callers: &[Caller] = match effect {
        _ if is_anonymous => &anonymous,
        Effect::Public => &anonymous,
        Effect::Reads => &[(tenant, "user"), (tenant, "root"), (DEFAULT, "user")],
        Effect::Writes => &[(tenant, "user"), (tenant, "root")],
        Effect::Inspects => &[(tenant, "root"), (DEFAULT, "root")],
        Effect::Administers => &[(tenant, "root")],
        Effect::InspectsCluster => &[(DEFAULT, "root")],
        Effect::Destroys => &[(tenant, "user"), (DEFAULT, "user")],
    };
    pick(prng, callers)
}

/// A target, the index of one of its requests, and a habit.
type Case<'a> = (&'a Target, usize, Habit);

fn burst(prng: &mut Prng, (target, index, habit): Case, tenants: &Tenants) -> Burst {
    let is_grpc = target.http.is_empty() || !target.grpc.is_empty() && prng.chance(1, 2);
    let (protocol, requests) = match is_grpc {
        true => (Protocol::Grpc, &target.grpc),
        false => (pick(prng, &[Protocol::Http1, Protocol::Http2]), &target.http),
    };
    let member = prng.below(tenants.addresses.len() as u64) as usize;
    let (keyspace, user) = caller(prng, target.effect);
    let mut headers = vec![("quorate-keyspace", keyspace.to_string())];
    if let Some(token) = tenants.tokens.get(&(member, keyspace, user)) {
        headers.push((if is_grpc { "token" } else { "authorization" }, token.clone()));
    }
    if is_grpc {
        headers.extend([("content-type", "application/grpc".into()), ("te", "trailers".into())]);
    }
    let name = target.name.clone();
    Burst {
        description: format!(
            "{name}#{index} {habit:?} {protocol:?} to m{} as {user:?} in {keyspace}",
            member + 1
        ),
        name,
        habit,
        protocol,
        request: requests[index].clone(),
        is_client_streaming: target.is_client_streaming,
        address: tenants.addresses[member].clone(),
        headers,
        cancel_after: Duration::from_millis(prng.between(5, 200)),
    }
}

impl Plan {
    /// Draws without replacement, so that a run of the default length has each request with each habit.
    pub fn new(targets: &[Target], tenants: &Tenants) -> Plan {
        let habits = vec![Habit::Cancel, Habit::Pipeline, Habit::Repeat, Habit::StopReading];
        let habits = select("QUORATE_GREEDY_HABITS", habits, |habit| format!("{habit:?}"));
        let targets =
            select("QUORATE_GREEDY_RPCS", targets.iter().collect(), |target| target.name.clone());
        let mut cases: Vec<Case> = Vec::new();
        for target in targets {
            for index in 0..target.grpc.len().max(target.http.len()) {
                cases.extend(habits.iter().map(|habit| (target, index, *habit)));
            }
        }
        let (seed, clients) = (setting("QUORATE_SEED", 1), setting("QUORATE_GREEDY_CLIENTS", 4));
        assert!(clients > 0 && !cases.is_empty(), "nothing is selected");
        let seconds = (cases.len() as u64).div_ceil(clients).max(SECONDS_MIN);
        let (mut prng, mut remaining, mut rounds) = (Prng::new(seed), Vec::new(), Vec::new());
        for _ in 0..setting("QUORATE_GREEDY_SECONDS", seconds) {
            let mut round = Vec::new();
            for _ in 0..clients {
                if remaining.is_empty() {
                    remaining.clone_from(&cases);
                }
                let case = remaining.swap_remove(prng.below(remaining.len() as u64) as usize);
                round.push(burst(&mut prng, case, tenants));
            }
            rounds.push(round);
        }
        Plan { seed, rounds }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (second, round) in self.rounds.iter().enumerate() {
            for burst in round {
                writeln!(f, "second {second}: {}", burst.description)?;
            }
        }
        Ok(())
    }
}
